"""Plan AlexNet training on eight machines with 10 Gbit/s links, and evaluate the plan.

python examples/plan.py
"""

from dataclasses import replace

import geartrain as gt


def main() -> None:
    """Print the plan, and its step beside that of plain synchronous training."""
    plan = gt.plan(workload="alexnet", cluster="ethernet-10g", workers=8, batch=8192)
    print(plan)
    best = plan.run.predict()
    plain = replace(plan.run, strategy="ddp").predict()
    print(f"\n{plan.run}: {plain.step_time / best.step_time:.2f} times as fast as ddp with the same workers")


if __name__ == "__main__":
    main()
