"""Trains each named strategy on three processes, resumes it at a new size, and prints a JSON line about it."""

import json
import sys

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.conformance.cases import SPECIALIZED_TASKS
from tests.conformance.tasks import CurveFitTask

for name in sys.argv[1:] or STRATEGY_REGISTRY.builtin:
    task = SPECIALIZED_TASKS.get(name, CurveFitTask)()
    options = {"strategy": name, "batch": 24, "out": name, "resume": True, "timeout": "1 min"}
    line = {"strategy": name}
    try:
        first = gt.train(task, workers=2, steps=2, **options)
        line["steps"] = first.steps
        strategy = parse(name)
        if strategy.on_resize != "refused":
            workers = 1 if strategy.roles(2).services else 3
            line["resumed_from"] = gt.train(task, workers=workers, steps=4, **options).resumed_from
    except ConfigurationError as error:  # such as too few processes for its servers
        line["refused"] = str(error)
    print(json.dumps(line), flush=True)
