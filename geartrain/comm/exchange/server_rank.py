"""The rank that serves `exchange=server` in a task. The members of each round say what to combine."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.codecs.base import pack_bytes
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.comm.exchange.model_update import ServerModel
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.server import (
    DOWNLOAD_TAG,
    SERVER_LOG_NAME,
    UPLOAD_TAG,
    ServerRequest,
    UploadAnnounced,
    combine_uploads,
    update_model,
)
from geartrain.core.context import Context
from geartrain.core.worker import Service

if TYPE_CHECKING:
    from geartrain.core.task_worker import TaskWorker

_SHUTDOWN_TAG = 3


@dataclass(frozen=True, eq=False)
class _Upload:
    announcement: UploadAnnounced
    data: Tensor
    works: list[dist.Work]


def bind_with_server(
    ctx: Context, parts: ExchangeParts, bind_worker: Callable[[], TaskWorker], model: ServerModel | None = None
) -> TaskWorker | Service:
    """Return the server on its rank, and on the others a worker that tells it when it has finished."""
    if ctx.role != "worker":
        return ExchangeServer(ctx, parts, model)
    worker = bind_worker()
    message = torch.zeros(1, device=ctx.device)
    worker.on_close = lambda: wait_all(post_send(message, ctx.num_workers, ctx.everyone, _SHUTDOWN_TAG))
    return worker


class ExchangeServer(Service):
    """Receives each upload as soon as it is announced, and answers once it has that of every member.

    A member announces its next upload only after that answer, so the uploads of two buckets never mix.
    """

    def __init__(self, ctx: Context, parts: ExchangeParts, model: ServerModel | None) -> None:
        self._model = model
        self._ctx = ctx
        self._parts = parts
        self._log = ctx.control_plane.open_coordination_log(SERVER_LOG_NAME)
        self._uploads: list[_Upload] = []
        self._downloads: list[dist.Work] = []

    def run(self) -> None:
        """Serve in a daemon task until every worker has sent its shutdown message."""
        ctx = self._ctx
        ctx.spawn(self._serve, "serve", daemon=True)
        messages = [torch.zeros(1, device=ctx.device) for _ in range(ctx.num_workers)]
        works = []
        for worker, message in enumerate(messages):
            works += post_recv(message, worker, ctx.everyone, _SHUTDOWN_TAG)
        wait_all(works)

    def state_dict(self) -> dict[str, Any]:
        return {} if self._model is None else self._model.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._model is not None:
            self._model.load_state_dict(state)

    @torch.no_grad()
    def _serve(self) -> None:
        while True:
            # In rank order, so that a simulation does not depend on the order of simultaneous announcements.
            for entry in sorted(self._log.wait(), key=attrgetter("rank")):
                assert isinstance(entry, UploadAnnounced), "nothing else is posted here"
                self._receive(entry)
                if len(self._uploads) == entry.num_members:
                    self._answer()
            self._log.discard_old_entries()

    def _receive(self, announcement: UploadAnnounced) -> None:
        data = torch.empty(announcement.nbytes, dtype=torch.uint8, device=self._ctx.device)
        works = post_recv(data, announcement.rank, self._ctx.everyone, UPLOAD_TAG)
        self._uploads.append(_Upload(announcement, data, works))

    def _answer(self) -> None:
        wait_all(self._downloads)  # not earlier, or a slow link would hold up the next uploads of the others
        self._downloads = []
        # The order of arrival must not decide how the sum is rounded.
        uploads = sorted(self._uploads, key=lambda upload: upload.announcement.position)
        self._uploads = []
        for upload in uploads:
            wait_all(upload.works)
        fields = uploads[0].announcement.request
        assert fields is not None, "the first member gives the request"
        data = [upload.data for upload in uploads]
        rng = self._ctx.rng("server")
        request = ServerRequest(**fields)
        codec = self._parts.codec
        tensors = combine_uploads(request, data, codec, self._parts.aggregator, rng)
        if request.model_update is not None:
            assert self._model is not None, "the strategy that asks for updates gives a model"
            tensors = update_model(self._ctx, request, tensors, codec, self._parts.aggregator, self._model)
        download = pack_bytes(tensors)
        for upload in uploads:
            self._downloads += post_send(download, upload.announcement.rank, self._ctx.everyone, DOWNLOAD_TAG)
