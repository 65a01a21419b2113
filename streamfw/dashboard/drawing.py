"""Lays out the drawing of a service in three columns: publishers, the names in their brokers, and subscribers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from .brokers import BrokerWatcher
from .service import Publication, QueueKey, Service, Subscriber

_WIDTH = 250
_HEIGHT = 48
_ROW = 60
_COLUMNS: Final = (2, 385, 768)
_HEAD: Final = 36  # room for a broker's address


class Box(NamedTuple):
    """A publisher, a name with its queues, or a subscriber."""

    x: int
    y: int
    label: str
    queues: Sequence[QueueKey] = ()
    subscriber: Subscriber | None = None


class Frame(NamedTuple):
    """A broker around its names."""

    y: int
    height: int
    broker: BrokerWatcher


class Drawing(NamedTuple):
    """`arrows` are paths for SVG."""

    height: int
    frames: Sequence[Frame]
    publishers: Sequence[Box]
    names: Sequence[Box]
    subscribers: Sequence[Box]
    arrows: Sequence[str]


class _Column(NamedTuple):
    """The boxes at one side, and the arrows between them and the names."""

    boxes: list[Box]
    arrows: list[str]

    def free_y(self, wanted: int) -> int:
        """Return the first free position at or below `wanted`."""
        return max(wanted, self.boxes[-1].y + _ROW if self.boxes else 0)


def drawing_of(service: Service, brokers: Sequence[BrokerWatcher], running: Iterable[Subscriber]) -> Drawing:
    """Lay out a service. A group whose handler is unknown stands for its subscriber."""
    queues = [key for broker in brokers for key, one in broker.queues.items() if not one.depth.dead_letters]
    subscribers = list(dict.fromkeys([*service.subscribers, *running]))
    known = {one.queue for one in subscribers}
    subscribers += [Subscriber("", key) for key in queues if key.group and key not in known]
    at_name: defaultdict[tuple[str, str], list[QueueKey]] = defaultdict(list)
    for key in dict.fromkeys([*(one.queue for one in subscribers), *queues]):
        at_name[key.broker, key.name].append(key)
    for publication in service.publications:
        at_name.setdefault((publication.broker, publication.name), [])
    frames, names = _names(brokers, at_name)

    left = _publishers(service.publications, names)
    right = _subscribers(subscribers, names)
    bottoms = [frame.y + frame.height for frame in frames] + [box.y + _HEIGHT for box in left.boxes + right.boxes]
    height = max(bottoms, default=0) + 2
    return Drawing(height, frames, left.boxes, list(names.values()), right.boxes, right.arrows + left.arrows)


def _subscribers(subscribers: Sequence[Subscriber], names: Mapping[tuple[str, str], Box]) -> _Column:
    """Place each subscriber beside its name."""
    sources = {one: names[one.queue[:2]] for one in subscribers if one.queue[:2] in names}
    column = _Column([], [])
    for subscriber in sorted(sources, key=lambda one: sources[one].y):
        name = sources[subscriber]
        box = Box(_COLUMNS[2], column.free_y(name.y), subscriber.handler, [subscriber.queue], subscriber)
        column.boxes.append(box)
        column.arrows.append(_arrow(name, box))
    return column


def _publishers(publications: Sequence[Publication], names: Mapping[tuple[str, str], Box]) -> _Column:
    """Place each publisher beside the topmost of its names."""
    targets: defaultdict[str, list[Box]] = defaultdict(list)
    for publication in publications:
        targets[publication.publisher].append(names[publication.broker, publication.name])
    tops = {publisher: min(box.y for box in boxes) for publisher, boxes in targets.items()}
    column = _Column([], [])
    for publisher in sorted(tops, key=lambda one: tops[one]):
        box = Box(_COLUMNS[0], column.free_y(tops[publisher]), publisher)
        column.boxes.append(box)
        column.arrows.extend(_arrow(box, name) for name in targets[publisher])
    return column


def _names(
    brokers: Sequence[BrokerWatcher], at_name: Mapping[tuple[str, str], Sequence[QueueKey]]
) -> tuple[list[Frame], dict[tuple[str, str], Box]]:
    frames = list[Frame]()
    names = dict[tuple[str, str], Box]()
    y = 32
    for broker in brokers:
        top = y
        y = y + _HEAD
        for (at, name), keys in at_name.items():
            if at == broker.name:
                names[at, name] = Box(_COLUMNS[1], y, name, keys)
                y += _ROW * max(1, len(keys))
        frames.append(Frame(top, y + 4 - top, broker))
        y += 20
    return frames, names


def _arrow(start: Box, end: Box) -> str:
    x1 = start.x + _WIDTH
    y1 = start.y + _HEIGHT // 2
    x2 = end.x - 2
    y2 = end.y + _HEIGHT // 2
    middle = (x1 + x2) // 2
    return f"M{x1} {y1}C{middle} {y1} {middle} {y2} {x2} {y2}"
