"""Print the names that the code on the import path accepts in its records, in the form of `RELEASED_NAMES`, as JSON."""

import json

from msgspec import inspect

from scheduler.model.schedule import ScheduleEntry
from scheduler.model.service import ServiceEntry
from scheduler.model.site import SiteRecord
from scheduler.snapshot import NodeSnapshot


def record_names() -> dict[str, list[str]]:
    names = {}
    visited = set()
    remaining = list(inspect.multi_type_info([NodeSnapshot, ScheduleEntry, ServiceEntry, SiteRecord]))
    while remaining:
        match kind := remaining.pop():
            case inspect.StructType() if kind.cls not in visited:
                visited.add(kind.cls)
                remaining += [field.type for field in kind.fields]
                if kind.forbid_unknown_fields or kind.cls.__name__ in ("Policy", "Safety"):  # These were strict.
                    names[kind.cls.__name__] = [field.encode_name for field in kind.fields]
            case inspect.EnumType():
                names[kind.cls.__name__] = [member.value for member in kind.cls]
            case inspect.UnionType():
                remaining += kind.types
            case inspect.TupleType():
                remaining += kind.item_types
            case inspect.CollectionType():
                remaining.append(kind.item_type)
            case inspect.DictType():
                remaining.append(kind.value_type)
    return names


if __name__ == "__main__":
    print(json.dumps(record_names()))
