"""One unresolved import leaves the whole console blank. This check needs no browser, so CI runs it."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[4] / "node/features/console/page"


def test_every_imported_name_is_exported():
    imports = [
        (name.split()[0], path.parent / source)
        for path in PAGE.rglob("*.js")
        for names, source in re.findall(r"^import \{([^}]+)\} from '(.+)';", path.read_text(), re.MULTILINE)
        for name in names.strip(", \n").split(",")
    ]
    assert imports
    for name, source in imports:
        assert re.search(rf"export (?:async )?(?:function\*?|const|let|class) {name}\b", source.read_text()), source
