"""Disabled compilation, padding, an unused GPU and copies to the CPU show in the verdict."""

import json

import pytest

import geartrain as gt

pytestmark = pytest.mark.multi


@pytest.fixture
def simulate(tmp_path):
    def run(source, *args):
        script = tmp_path / "train.py"
        script.write_text("import sys, time, torch\nfrom torch import nn\n" + source)
        return gt.simulate(script, args, gpu="h100", workers=1, shapes_only=True, repeatable=True)

    return run


DISABLED = """\
def chain(x):
    return x.sin().cos().exp().tanh()
def measure(function):
    torch.cuda.synchronize()
    begin = time.perf_counter()
    torch.autograd.grad(function(x), x, x)[0].sum().item()
    return time.perf_counter() - begin
disabled = torch.compiler.disable(chain)
x = torch.ones(1 << 28, device="cuda", requires_grad=True)
compiled = torch.compile(chain)
times = [measure(chain), measure(torch.compile(lambda x: disabled(x)))]
with torch.compiler.set_stance("force_eager"):
    times.append(measure(compiled))
with torch._dynamo.config.patch(disable=True):
    times.append(measure(compiled))
times += [measure(compiled), measure(torch.compile(lambda x: chain(disabled(x))))]
print(times)
"""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # from importing the compiler
def test_disabled_compilation_takes_the_eager_time(simulate, capsys):
    simulate(DISABLED)
    eager, *disabled, compiled, both = json.loads(capsys.readouterr().out.splitlines()[0].removeprefix("[0] "))
    assert disabled == pytest.approx([eager] * 3, rel=0.02)
    assert compiled < eager / 2
    assert both == pytest.approx(eager + compiled, rel=0.1)


LOOP = """\
optimizer = torch.optim.SGD(model.parameters(), fused=True)
for _ in range(3):
    model(x, **options).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""
TOKENS = """\
class Model(nn.Embedding):
    def forward(self, x, attention_mask=None):
        return super().forward(x)
model = Model(8, 64, padding_idx=None if "mask" in sys.argv else 0).cuda()
x = torch.zeros(4, 100, dtype=torch.long, device="cuda")
x[:, : int(sys.argv[1])] = 1
if "placeholder" in sys.argv:
    x = x * (torch.no_grad()(model)(x).sum() > 0)
if "vmap" in sys.argv:
    torch.vmap(model)(x[None])
options = {"attention_mask": x}
"""


@pytest.mark.parametrize(
    ("args", "is_named"),
    [
        ([25], True),
        pytest.param([25, "mask"], True, marks=pytest.mark.slow),
        pytest.param([25, "placeholder"], False, marks=pytest.mark.slow),
        pytest.param([95, "vmap"], False, marks=pytest.mark.slow),
        pytest.param([0], False, marks=pytest.mark.slow),
    ],
)
def test_declared_padding_is_named(simulate, args, is_named):
    padding = simulate(TOKENS + LOOP, *args).diagnosis.padding
    assert padding == pytest.approx(0.75) if is_named else padding < 0.1


def test_training_on_the_cpu_is_not_checked(simulate):
    diagnosis = simulate("model = nn.Linear(8, 8); x = torch.ones(8); options = {}\n" + LOOP).diagnosis
    assert len(diagnosis.not_timed) == 1


LAYERS = """\
model = nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(4))).cuda()
x = torch.ones(8, 1024, device="cuda")
options = {}
"""


def test_copies_of_large_and_small_weights_are_one_cause(simulate):
    slow = simulate(LAYERS + LOOP + "    best = [weight.cpu() for weight in model.state_dict().values()]\n")
    gains = {cause.kind: cause.gain for cause in slow.diagnosis.causes}
    assert gains["copy_to_cpu"] == pytest.approx(slow.step_time - simulate(LAYERS + LOOP).step_time, rel=0.05)
    assert not {"host_sync", "blocking_copy"} & gains.keys()
