"""Plant small faults in the product, to show that the checks find them. A fault changes only one forked process."""

import gc
import importlib
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType

import msgspec

from tests.simulation.statements import ROOT

TABLE = Path(__file__).with_suffix(".toml")


class OutdatedFault(Exception):
    """The product's source no longer has the text that a fault replaces."""


class PlantedFault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    file: str
    old: str
    """A text inside a function, which occurs once in the file."""
    new: str
    workload: str
    check: str
    """The check that must report the fault."""
    seed: int = 0

    def changed_source(self) -> str:
        """Raises OutdatedFault."""
        path = ROOT / self.file
        source = path.read_text() if path.exists() else ""
        if (count := source.count(self.old)) != 1:
            raise OutdatedFault(f"{self.file} has {self.old!r} {count} times. Update the entry in {TABLE.name}.")
        return source.replace(self.old, self.new)

    def plant(self) -> None:
        """Replace the code of the changed function, so that all existing references to it have the fault."""
        path = ROOT / self.file
        importlib.import_module(self.file.removesuffix(".py").replace("/", "."))
        changed_line = path.read_text().partition(self.old)[0].count("\n") + 1
        module = compile(self.changed_source(), str(path), "exec", dont_inherit=True)
        codes = {(code.co_qualname, code.co_firstlineno): code for code in _nested_code(module)}
        gc.unfreeze()
        for function in gc.get_objects():
            if type(function) is FunctionType and function.__code__.co_filename == str(path):
                code = function.__code__
                if code.co_firstlineno <= changed_line:
                    function.__code__ = codes[code.co_qualname, code.co_firstlineno]
        gc.freeze()


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant)


def load() -> dict[str, PlantedFault]:
    return msgspec.toml.decode(TABLE.read_bytes(), type=dict[str, PlantedFault])
