"""The table of an array that has one task for each row. `scheduler/model/array_rows.py` applies it to the tasks."""

from scheduler.model.spec.part import Part


class Rows(Part, frozen=True):
    """Named columns of text. Task N has `values[N - 1]`, so a rerun of some indices keeps their rows."""

    columns: tuple[str, ...] = ()
    values: tuple[tuple[str, ...], ...] = ()

    def of_task(self, index: int) -> dict[str, str]:
        return dict(zip(self.columns, self.values[index - 1], strict=True))
