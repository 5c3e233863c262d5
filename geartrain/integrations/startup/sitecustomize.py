"""Python imports this file at its start under `geartrain run`, in the script and in every interpreter that it starts.

When a training library is imported, a few of its methods are redirected to `geartrain.integrations.unchanged`.
In a program written for torchrun, `init_process_group` is redirected to `geartrain.pool.programs.rank` instead.
On other machines, such a program's missing files are noted; see `geartrain.pool.programs.lookups`.
When `random`, NumPy or PyTorch is imported, its global generator is seeded; see `geartrain.pool.seeds`.
On a machine with several GPUs, a node is kept on its own one; see `geartrain.pool.cards`.
Nothing else is imported before a method is called. The interpreter may be an old one, without geartrain.
An import never fails here: if a release lacks one of the methods, the other handlers refuse to train with it.
"""

from __future__ import annotations

import importlib
import os
import sys

TYPE_CHECKING = False  # importing `typing` takes longer than the rest of Python's start
if TYPE_CHECKING:
    from typing import Any

_HANDLERS = "geartrain.integrations.unchanged"
_PROGRAM_HANDLERS = "geartrain.pool.programs.rank"

_LIGHTNING_METHODS = {"fit": "lightning.fit_with_lightning", "save_checkpoint": "lightning.save_with_lightning"}
_TRAINER_METHODS = {
    "accelerate.accelerator": {"__init__": "accelerate.create_accelerator"},
    "transformers.trainer": {
        "__init__": "transformers.create_trainer",
        "train": "transformers.run_trainer",
        "_save_checkpoint": "transformers.save_trainer",
    },
    "lightning.pytorch.trainer.trainer": _LIGHTNING_METHODS,
    "pytorch_lightning.trainer.trainer": _LIGHTNING_METHODS,
}
"""For each module, the methods of its class `Trainer` or `Accelerator`, and their handlers."""

_OPTIMIZER_MODULE = "torch.optim.optimizer"
_AUTOGRAD_MODULE = "torch.autograd"
_GROUP_MODULE = "torch.distributed.distributed_c10d"

_IS_PROGRAM = "GEARTRAIN_PROGRAM" in os.environ
_PATCHED_MODULES = (_OPTIMIZER_MODULE, *([_GROUP_MODULE] if _IS_PROGRAM else [*_TRAINER_METHODS, _AUTOGRAD_MODULE]))

_RANDOM_MODULES = ("random", "numpy.random", "torch")
_seeds: dict[str, int] = {}  # of those that have not been imported yet


def _choose_seeds() -> None:
    """Give a program's n-th start the same seeds on every machine and worker, and other starts different ones.

    With one seed for all interpreters, the runs of a shell loop or the processes of a pool would repeat each other.
    """
    seed, _, folder = os.environ.get("GEARTRAIN_SEED", "").partition(":")
    if not folder:
        return
    import zlib

    name = os.path.basename(getattr(sys, "argv", [""])[0])
    words = getattr(sys, "orig_argv", [])
    if name == "-m" and words:
        name = words[-len(sys.argv)]
    program = zlib.crc32(os.fsencode(name))
    try:
        with open(os.path.join(folder, f"{program}-{os.environ.get('LOCAL_RANK', '0')}"), "ab", buffering=0) as counter:
            counter.write(b".")
            start = counter.tell()
    except OSError:
        return
    for module in _RANDOM_MODULES:
        _seeds[module] = zlib.crc32(f"{seed} {program} {start} {module}".encode())
    os.register_at_fork(after_in_child=_seeds.clear)
    for module in sys.modules.keys() & _seeds.keys():  # a .pth file has imported it
        _seed(sys.modules[module])


def _seed(module: Any) -> None:
    seed = _seeds.pop(module.__name__)
    # Not `torch.manual_seed`, which defers a GPU's seed, so that it could replace a state that the script has set.
    if module.__name__ == "torch" and hasattr(module, "default_generator"):
        module.default_generator.manual_seed(seed)
    elif hasattr(module, "getrandbits") or hasattr(module, "RandomState"):  # and is not a script's own random.py
        module.seed(seed)


def _note_start() -> None:
    """Tell `geartrain.pool.programs.rank` which folder to mirror, and from when on its files are the program's."""
    import time

    os.environ.setdefault("GEARTRAIN_PROGRAM_START", f"{time.time_ns()}:{os.getcwd()}")
    if os.environ.get("GROUP_RANK", "0") != "0":
        try:
            lookups = importlib.import_module("geartrain.pool.programs.lookups")
        except Exception:  # `_handler` explains that, if this interpreter turns out to be a rank
            return
        lookups.watch_lookups(os.environ["GEARTRAIN_PROGRAM_START"].partition(":")[2])


def _keep_card(card: str) -> None:
    """A script that picks a GPU would otherwise put all nodes of a machine on that one."""
    name = "CUDA_VISIBLE_DEVICES"
    variables: Any = type(os.environ)
    set_variable = variables.__setitem__

    def set_except_card(environment: Any, key: Any, value: Any) -> None:
        set_variable(environment, key, card if key == name and value not in ("", "-1") else value)

    variables.__setitem__ = set_except_card
    os.environ[name] = os.environ.get(name, card)  # a shell script may have picked one


def _report_cards_at_first_step(optimizers: Any) -> None:
    import contextlib

    pending = [True]

    def report(*_: Any) -> None:
        if pending:
            pending.clear()
            with contextlib.suppress(Exception):  # the other cards then stay unused
                importlib.import_module("geartrain.pool.cards").write_card_use()

    optimizers.register_optimizer_step_post_hook(report)


def _watch_backward(autograd: Any) -> None:
    """A loop without an optimizer shows only in its backward passes."""
    import contextlib
    import functools

    original = autograd.backward
    is_watching = True

    @functools.wraps(original)
    def backward(tensors: Any, *args: Any, **options: Any) -> Any:
        nonlocal is_watching
        if is_watching and not sys.modules["torch"].compiler.is_compiling():  # which would trace the check
            is_watching = False
            with contextlib.suppress(Exception):  # the script may not train at all, and so must not fail here
                is_watching = importlib.import_module(f"{_HANDLERS}.plain_loops").check_backward(tensors)
        return original(tensors, *args, **options)

    autograd.backward = backward


def _handler(path: str) -> Any:
    module_name, _, name = f"{_PROGRAM_HANDLERS if _IS_PROGRAM else _HANDLERS}.{path}".rpartition(".")
    try:
        module = sys.modules.get(module_name) or importlib.import_module(module_name)
    except (ImportError, SyntaxError) as error:
        raise SystemExit(
            f"geartrain: the script's Python, {sys.executable}, cannot import geartrain ({error}).\n"
            "  install the same version of geartrain in the script's environment, on every machine;\n"
            "  with uv, add it to the project, or write `uv run --with geartrain ...`"
        ) from None
    return getattr(module, name)


def _redirect(owner: Any, method: str, handler: str) -> None:
    import functools

    original = getattr(owner, method)

    @functools.wraps(original)  # command-line parsers read the signature
    def redirected(*args: Any, **options: Any) -> Any:
        return _handler(handler)(original, *args, **options)

    setattr(owner, method, redirected)


def _patch(module: Any) -> None:
    if module.__name__ in _RANDOM_MODULES:
        if module.__name__ in _seeds:
            _seed(module)
        return
    if module.__name__ == _OPTIMIZER_MODULE:
        check = "check_optimizer_step" if _IS_PROGRAM else "plain_loops.check_optimizer_step"
        module.register_optimizer_step_pre_hook(lambda *_: _handler(check)())
        if "GEARTRAIN_CARD_USE" in os.environ:
            _report_cards_at_first_step(module)
        return
    if module.__name__ == _AUTOGRAD_MODULE:
        _watch_backward(module)
        return
    if module.__name__ == _GROUP_MODULE:
        _redirect(module, "init_process_group", "init_process_group")
        return
    trainer = getattr(module, "Trainer", None) or getattr(module, "Accelerator", None)
    for method, handler in _TRAINER_METHODS[module.__name__].items():
        if isinstance(trainer, type) and hasattr(trainer, method):
            _redirect(trainer, method, handler)


class _PatchingFinder:
    """Lets the other finders find a module, and patches it once it has been executed."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in _PATCHED_MODULES and name not in _seeds:
            return None
        finders: list[Any] = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
        specs = (finder.find_spec(name, path, target) for finder in finders[finders.index(self) + 1 :])
        spec = next(filter(None, specs), None)
        if spec is None or spec.loader is None:  # a folder without an `__init__.py` has none
            return spec
        execute = spec.loader.exec_module

        def execute_and_patch(module: Any) -> None:
            execute(module)
            if module.__name__ == name:  # a loader may serve several modules
                _patch(module)

        spec.loader.exec_module = execute_and_patch
        return spec


def _import_hidden_sitecustomize() -> None:
    """Import the `sitecustomize` that Python would have found without this one, such as Debian's."""
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    own = sys.modules.pop("sitecustomize")
    try:
        import sitecustomize  # type: ignore[import-not-found] # noqa: F401
    except ImportError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", own)


if __name__ == "sitecustomize":
    is_other_node = os.environ.get("GEARTRAIN_JOIN") and os.environ.get("GEARTRAIN_MAIN") != "1"
    if is_other_node or (_IS_PROGRAM and os.environ.get("GROUP_RANK", "0") != "0"):
        os.environ["WANDB_MODE"] = "disabled"  # scripts start their tracker first, and this machine has no key
    if "GEARTRAIN_CARD" in os.environ:
        _keep_card(os.environ["GEARTRAIN_CARD"])
    if _IS_PROGRAM:  # its ranks get no common seed, with which they would all draw the same batches
        _note_start()
    else:
        _choose_seeds()
    sys.meta_path.insert(0, _PatchingFinder())
    _import_hidden_sitecustomize()
