"""Scripts for each library. With `node=None` they use no geartrain, and otherwise they are a node of an elastic job."""

from pathlib import Path

import accelerate
import lightning
import torch
import torchmetrics
import transformers
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, softplus
from torch.utils.data import DataLoader, IterableDataset

import geartrain as gt
from geartrain.integrations.lightning import GeartrainFabricStrategy, GeartrainStrategy
from geartrain.integrations.transformers import GeartrainTrainer
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model

ROWS = 60


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def batch_and_accumulation(node):
    """Only those of the first node define the job."""
    return (3, 1) if node and node.index else (8, 2)


class Regression(nn.Module):
    def __init__(self, is_coupled):
        super().__init__()
        self.layers = make_model()
        self.is_coupled = is_coupled

    def forward(self, input_ids, labels):
        outputs = self.layers(INPUTS[input_ids[:, 0]])
        if self.is_coupled:
            outputs = outputs - outputs.mean(0)
        return {"loss": mse_loss(outputs, labels)}


def hf_trainer(node, kind="rows", strategy="ddp", resume=None, **arguments):
    rows = [{"input_ids": torch.tensor([row]), "labels": TARGETS[row]} for row in range(ROWS)]
    model = Regression(is_coupled=kind == "coupled")
    if kind == "tokens":
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=70, **sizes))
        texts = [torch.arange(row, row + 8) for row in range(ROWS)]
        rows = [{"input_ids": ids, "labels": ids.masked_fill(torch.arange(8) > ids[0] % 8, -100)} for ids in texts]
    if kind == "stream":
        rows = Stream(rows)
        arguments["max_steps"] = 16
    if kind == "best":  # the evaluation gets worse, so the best checkpoint is from before the second node joined
        arguments.update(eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True)
    if kind == "early stop":  # the evaluation gets worse, so it stops in the middle of an epoch, after six steps
        arguments.update(eval_strategy="steps", eval_steps=3, metric_for_best_model="loss")
    batch_size, accumulation = batch_and_accumulation(None if kind == "coupled" else node)
    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        logging_steps=1,
        include_num_input_tokens_seen="all",
        optim="sgd",
        learning_rate=0.2,
        max_grad_norm=0.3,
        num_train_epochs=4,
        per_device_train_batch_size=batch_size,
        gradient_accumulation_steps=accumulation,
        **arguments,
    )
    options = {"model": model, "args": args, "train_dataset": rows}
    if kind == "early stop":
        options["callbacks"] = [transformers.EarlyStoppingCallback(1)]
    if kind in ("best", "early stop"):
        options["eval_dataset"] = [{**row, "labels": -5 * row["labels"]} for row in rows]

    def on_forward(module, _, inputs):
        if module.training:
            node.on_batch(trainer._loop.job, inputs["input_ids"][:, 0])

    if node is None:
        trainer = transformers.Trainer(**options)
    else:
        trainer = GeartrainTrainer(strategy=strategy, coupled_loss=kind == "coupled", **options)
        model.register_forward_pre_hook(on_forward, with_kwargs=True)
    trainer.train(resume_from_checkpoint=resume)
    trainer.state.save_to_json("state.json")
    return flat_weights(model), trainer.state.global_step


class Constant(nn.Module):
    def __init__(self):
        super().__init__()
        self.value = nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.value - labels).square().mean()}


def hf_trainer_with_local_data(node):
    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        optim="sgd",
        learning_rate=0.5,
        max_steps=5,
        per_device_train_batch_size=[14, 2][node.index],
    )
    rows = [{"labels": float(node.index)}] * [1400, 200][node.index]
    trainer = GeartrainTrainer(strategy="ddp", local_data=True, model=Constant(), args=args, train_dataset=rows)
    trainer.train()
    return trainer.model.value.item()


class Supervised(lightning.LightningModule):
    def __init__(self, node):
        super().__init__()
        self.layers = make_model()
        self.node = node
        self.matrix = torchmetrics.ConfusionMatrix("multiclass", num_classes=4)
        self.largest = torchmetrics.MaxMetric()
        self.area = torchmetrics.AUROC("binary")
        self.scores = torchmetrics.MetricCollection([torchmetrics.Precision("binary"), torchmetrics.Recall("binary")])
        self.correlation = torchmetrics.PearsonCorrCoef()  # its states cannot be added
        self.large = torchmetrics.AUROC("binary")
        self.logged = []

    def update_metrics(self, outputs, rows):
        self.matrix.update(outputs, TARGETS[rows].argmax(1))
        self.largest.update(outputs.detach())
        pair = (outputs[:, 0].detach().sigmoid(), (TARGETS[rows, 0] > 0).long())
        self.area.update(*pair)
        self.scores.update(*pair)
        self.correlation(outputs.detach().flatten(), TARGETS[rows].flatten())
        self.large(*(each.repeat(1000) for each in pair))
        metrics = {"area": self.area, "correlation": self.correlation, "large": self.large}
        self.log_dict({**metrics, **self.scores}, on_step=False, on_epoch=True)

    def on_train_epoch_end(self):
        names = ("area", "correlation", "large", "BinaryPrecision", "BinaryRecall")
        self.logged.append({name: value for name, value in self.trainer.callback_metrics.items() if name in names})

    def forward(self, rows):
        if self.node:
            self.node.on_batch(self.trainer.strategy._loop.job, rows)
        return self.layers(INPUTS[rows])

    def training_step(self, rows, index):
        outputs = self(rows)
        loss = mse_loss(outputs, TARGETS[rows])
        self.update_metrics(outputs, rows)
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, rows, index):
        self.log("validation", mse_loss(self.layers(INPUTS[rows]), TARGETS[rows]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, 0.9)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]


class Adversarial(Supervised):
    def __init__(self, node):
        super().__init__(node)
        self.critic = nn.Linear(4, 1)
        self.automatic_optimization = False

    def training_step(self, rows, index):
        fake = self(rows)
        losses = [
            lambda: softplus(-self.critic(fake)),
            lambda: softplus(self.critic(fake.detach())) + softplus(-self.critic(TARGETS[rows])),
        ]
        for optimizer, loss in zip(self.optimizers(), losses, strict=True):
            self.toggle_optimizer(optimizer)
            self.manual_backward(loss().mean())
            optimizer.step()
            optimizer.zero_grad()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [torch.optim.Adam(module.parameters(), 0.01) for module in (self.layers, self.critic)]


def lightning_trainer(node, kind="rows", resume=False, strategy="ddp"):
    lightning.seed_everything(1)
    module = Adversarial(node) if kind == "gan" else Supervised(node)
    batch_size, accumulation = (15, 1) if kind == "gan" else batch_and_accumulation(node)
    # The order depends on the global generator, from which the model and each validation draw too.
    loader = DataLoader(range(ROWS), batch_size, shuffle=True)
    if kind == "stream":
        loader = DataLoader(Stream(range(ROWS)), batch_size)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=GeartrainStrategy(strategy) if node else "auto",
        max_epochs=4,
        accumulate_grad_batches=accumulation,
        enable_model_summary=False,
        logger=False,
    )
    trainer.fit(module, loader, DataLoader(range(ROWS), 30), ckpt_path=Path("left-job.ckpt") if resume else None)
    if kind == "rows":
        metrics = [module.logged, module.matrix.confmat, module.largest.max_value]
        torch.save(metrics, "metrics.pt")
    return flat_weights(module), trainer.global_step, trainer.current_epoch


class Classifier(lightning.LightningModule):
    """It keeps what it has logged. With spectral norm, each pass moves its state."""

    def __init__(self, node, kind):
        super().__init__()
        self.layers = make_model()
        self.head = nn.utils.spectral_norm(nn.Linear(4, 4)) if kind == "spectral norm" else nn.Identity()
        self.class_weights = torch.tensor([1.0, 6.0, 0.3, 2.0]) if kind == "class weights" else None
        self.node = node
        self.logged = []

    def training_step(self, rows, index):
        if self.node:
            self.node.on_batch(self.trainer.strategy._loop.job, rows)
        loss = cross_entropy(self.head(self.layers(INPUTS[rows])), TARGETS[rows].argmax(1), self.class_weights)
        self.log("loss", loss.item(), on_epoch=True)
        self.log("rows", rows.float().sum(), on_epoch=True, reduce_fx="sum")
        return loss

    def on_before_optimizer_step(self, optimizer):
        self.logged.append([self.trainer.callback_metrics[name].item() for name in ("loss_step", "rows_step")])

    def on_train_epoch_end(self):
        self.logged.append([self.trainer.callback_metrics[name].item() for name in ("loss_epoch", "rows_epoch")])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def lightning_classifier(node, kind, batch_size, accumulation, rows=ROWS, devices=1):
    lightning.seed_everything(1)
    module = Classifier(node, kind)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=devices,
        strategy=GeartrainStrategy("ddp") if node else "auto",
        max_epochs=3,
        accumulate_grad_batches=accumulation,
        enable_model_summary=False,
        enable_checkpointing=False,
        logger=False,
    )
    trainer.fit(module, DataLoader(range(rows), batch_size))
    return flat_weights(module), module.logged


def lose_other_node(node, step):
    """Let the second node raise in its first forward pass of `step`."""
    on_batch = node.on_batch

    def on_batch_or_fail(job, rows):
        if node.index and job.step >= step:
            raise ValueError("planned")
        on_batch(job, rows)

    node.on_batch = on_batch_or_fail


def accelerate_loop(node):
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = DataLoader(range(ROWS), 12, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    job = gt.attach(model, optimizer, strategy="ddp", schedulers=[scheduler]) if node else Unattached()
    loader = job.shard(loader)
    for _ in job.epochs(4):
        for rows in loader:
            if node:
                node.on_batch(job, rows)
            with accelerator.accumulate(model):
                accelerator.backward(mse_loss(model(INPUTS[rows]), TARGETS[rows]))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
    job.finish()
    return flat_weights(model)


def resumed_accelerate_loop(node):
    """As in the examples of Transformers: it has taken one epoch and two steps, and skips their batches."""
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(range(ROWS), 6, shuffle=True))
    for _ in range(7):
        model(INPUTS).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    job = gt.attach(model, optimizer, strategy="ddp") if node else Unattached()
    loader = job.shard(loader)
    for epoch in job.epochs(1, 4):
        for rows in accelerator.skip_first_batches(loader, 4) if epoch == 1 else loader:
            if node:
                node.on_batch(job, rows)
            with accelerator.accumulate(model):
                accelerator.backward(mse_loss(model(INPUTS[rows]), TARGETS[rows]))
                optimizer.step()
                optimizer.zero_grad()
    job.finish()
    return flat_weights(model), job.step if node else 20


def fabric_loop(node):
    fabric = lightning.Fabric(accelerator="cpu", strategy=GeartrainFabricStrategy("ddp") if node else "auto")
    fabric.launch()
    model = make_model()
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1, 0.9))
    job = fabric.strategy.job if node else Unattached()
    loader = job.shard(DataLoader(range(ROWS), 12, shuffle=True))
    for _ in job.epochs(4):
        for rows in loader:
            if node:
                node.on_batch(job, rows)
            optimizer.zero_grad()
            fabric.backward(mse_loss(model(INPUTS[rows]), TARGETS[rows]))
            optimizer.step()
    if node:
        fabric.strategy.finish()
    return flat_weights(model)
