"""How much more does it cost to enqueue a model or a dataclass than to convert it yourself and enqueue the result?

The figures are the producer's CPU time. The two forms alternate within each repetition. Needs pydantic.
"""

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import msgspec
from pydantic import BaseModel

from batchq import App
from support import rig

app = App()


@dataclass
class Item:
    sku: str
    quantity: int
    price: Decimal


@dataclass
class Order:
    number: int
    items: list[Item]


class ItemModel(BaseModel):
    sku: str
    quantity: int
    price: Decimal = Decimal(0)


class OrderModel(BaseModel):
    number: int
    items: list[ItemModel]


@app.job
def as_dataclass(order: Order) -> None: ...


@app.job
def as_model(order: OrderModel) -> None: ...


@app.job
def as_dict(order: Any) -> None: ...


def dump_model(order: OrderModel) -> Any:
    return order.model_dump(mode="json")


def microseconds(call: Callable[[], object], count: int) -> float:
    call()
    began = time.process_time()
    for _ in range(count):
        call()
    return (time.process_time() - began) / count * 1e6


def compare(
    args: argparse.Namespace, url: str, handler: Any, order: Any, convert: Callable[[Any], Any]
) -> tuple[str, str]:
    calls = lambda: handler.enqueue(order), lambda: as_dict.enqueue(convert(order))
    with app:
        app.configure({"url": url})
        runs = [[microseconds(call, args.jobs) for call in calls] for _ in range(args.repeat)]
    typed, plain = map(rig.middle, zip(*runs, strict=True))
    return f"{typed:,.0f} us", f"{typed / plain:.1f}x of converting it"


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    for size in args.items:
        unpriced = [{"sku": f"SKU-{n}", "quantity": n} for n in range(size)]
        items = [item | {"price": Decimal(f"{n}.50")} for n, item in enumerate(unpriced)]
        cases = {
            "dataclass": (as_dataclass, Order(7, [Item(**item) for item in items]), msgspec.to_builtins),
            "model": (as_model, OrderModel(number=7, items=items), dump_model),
            "model with unset fields": (as_model, OrderModel(number=7, items=unpriced), dump_model),
        }
        for name, case in cases.items():
            rig.row(store, f"{name}, {size} items", *compare(args, new_url(), *case))


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(300, 5, "N", "jobs of each form in one repetition"),
        items=rig.Option([3, 200], [3], "N", "items in an order"),
    )
