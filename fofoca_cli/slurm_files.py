"""Read slurm.conf and the tables of `sacctmgr show`, for `fofoca slurm import` and the simulator."""

from functools import partial
from pathlib import Path

from fofoca_cli.slurm.site_import import association_import as tables
from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite, read_slurm_conf
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from sim.table_syntax import normalize_name
from sim.tables import open_table
from sim.text_files import Findings, read_text


def read_site(conf: str, assoc: str | None, qos: str | None = None) -> SlurmSite:
    path = conf  # The file that is being read, for error messages.
    included_files: list[str] = []
    try:
        slurm_site = read_slurm_conf(read_text(conf), partial(_included, Path(conf).parent, included_files))
        slurm_site.included_files = included_files
        if qos is not None:
            path = qos
            tables.add_qos(slurm_site, _table(qos, "qos", tables.QOS_NEEDS, tables.QOS_MAY_HAVE))
        if assoc is not None:
            path = assoc
            tables.add_associations(
                slurm_site, _table(assoc, "associations", tables.ASSOCIATION_NEEDS, tables.ASSOCIATION_MAY_HAVE)
            )
    except InvalidValue as error:
        raise CommandError(f"{path}: {error}") from None
    return slurm_site


def _table(path: str, entity: str, needed: tuple[str, ...], optional: tuple[str, ...]) -> list[dict[str, str]]:
    columns = {name: (normalize_name(name),) for name in (*needed, *optional)}
    advice = f"; use the output of `sacctmgr --parsable2 show {entity}`"
    with open_table(Findings(path, strict=True), columns, optional, advice=advice) as table:
        indexes = {name: index for name, index in table.columns.items() if index >= 0}
        return table.read(lambda row: {name: row[index].strip() for name, index in indexes.items()})


def _included(directory: Path, found: list[str], name: str) -> str | None:
    """Return the text of a file that slurm.conf includes, or None if it is missing. Add its path to `found`.

    The file is looked up next to slurm.conf first, because a copied configuration rarely keeps its original paths.
    """
    candidates = (
        directory / name.removeprefix("/etc/slurm/").lstrip("/"),
        directory / Path(name).name,
        directory / name,
    )
    for path in candidates:
        if path.is_file():
            found.append(str(path))
            return read_text(path)
    return None
