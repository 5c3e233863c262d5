"""The smallest `Loop`, for tests that drive a node by themselves."""

from geartrain.core.elastic import Loop


class ModelLoop(Loop):
    def __init__(self, model):
        self._model = model

    def tensors(self):
        return self._model.state_dict()

    def shared_state_dict(self):
        return {}

    def load_shared_state_dict(self, state):
        pass
