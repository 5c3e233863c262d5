"""The base class of papers that train as `local_sgd` does, but decide by themselves when its rounds run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from geartrain.common.errors import IncompatibleComponents
from geartrain.core.options.fields import changed_options
from geartrain.core.strategy import OnLostWorker
from geartrain.strategies.local.local_sgd import LocalSGD


@dataclass(frozen=True, kw_only=True)
class ScheduledLocalSGD(LocalSGD):
    """Local SGD among a fixed set of workers, whose rounds do not simply end with each period.

    Attributes:
        refused_options: The options of `local_sgd` that have no meaning here, each with the reason.
    """

    on_lost_worker: ClassVar[OnLostWorker] = "restarts"
    refused_options: ClassVar[Mapping[str, str]] = {}

    offload_state: bool = False

    def __post_init__(self) -> None:
        if self.offload_state:
            raise IncompatibleComponents(
                f"{self.name} does not support offload_state=true, because its schedule needs state on the device.\n"
                "  leave it out, or use local_sgd"
            )
        for option in changed_options(self):
            if option in self.refused_options:
                raise IncompatibleComponents(
                    f"{self.name} does not take {option}={getattr(self, option)}, because "
                    f"{self.refused_options[option]}.\n  leave it out, or use local_sgd"
                )
        if self.exchange == "server":
            raise IncompatibleComponents(
                f"{self.name} schedules exchanges among its workers, so it has no use for exchange=server.\n"
                "  leave it out, or use fedavg"
            )
        super().__post_init__()

    def check_separate_rounds(self, feature: str) -> None:
        raise IncompatibleComponents(
            f"{self.name} has its own synchronization schedule, and does not support {feature}.\n  use local_sgd"
        )

    @property
    def can_skip_steps(self) -> bool:
        return False

    @property
    def supports_elastic(self) -> bool:
        return False
