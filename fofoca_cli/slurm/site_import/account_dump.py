"""Read and write the file format of `sacctmgr dump` and `sacctmgr load`.

A line has the form `KIND - 'NAME':WORD=VALUE:...`. A `Parent` line selects the account below which the following
accounts and users are.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from fofoca_cli.slurm.associations import ROOT, AccountTree
from fofoca_cli.slurm.limit_words import WORDS, Fields, format_word, with_fields
from fofoca_cli.slurm.site_import.association_import import close_qos, convert_fields, requires_reservation
from node.base.errors import InvalidValue
lazy from node.api.schema.setting_fields import setting

Settings = dict[tuple[str, str], Fields]
_LINE = re.compile(r"(cluster|parent|account|user|qos)\s*-\s*(.*)", re.IGNORECASE)
_SEPARATOR = re.compile(r"""'[^']*'|"[^"]*"|(?<![^=,])gres/[\w.-]+:[\w.-]+(?==)|(:)(?=\s*[A-Za-z]|\s*$)""")
"""Captures the colons between words, and skips those in quotes, typed GRES and times."""
_RESTORED_DIFFERENTLY = ("users", "members_only", "parent", "account")
"""The fields about membership, which a dump expresses through its structure."""
_OF_USER = ("defaultaccount", "coordinator", "partition", "adminlevel")


class _Reader:
    """Collects the settings of a file on top of those in `tree`."""

    def __init__(self, tree: AccountTree) -> None:
        self._tree = tree
        self._parent = ROOT
        self._coordinators: list[tuple[str, str]] = []
        self.settings: Settings = {}
        self.skipped: Counter[str] = Counter()

    def _entry(self, kind: str, name: str) -> Fields:
        return self.settings.setdefault((kind, name), self._tree.fields(kind, name))

    def _update(self, kind: str, name: str, fields: Fields) -> None:
        self.settings[kind, name] = with_fields(self._entry(kind, name), fields)

    def _has(self, kind: str, name: str) -> bool:
        return (kind, name) in self.settings or self._tree.has(kind, name)

    def read(self, kind: str, name: str, words: dict[str, str]) -> None:
        name = name if kind == "user" else name.lower()
        if kind == "parent":
            if name != ROOT and not self._has("account", name):
                raise InvalidValue("Parent", name, "Define the account on an earlier line.")
            self._parent = name
        elif kind == "qos":
            self._update(kind, name, self._converted(kind, words))
            if requires_reservation(words):
                self.skipped[close_qos(name, self._entry(kind, name))] = 1
        elif kind == "user":
            self._user(name, words)
        elif kind == "account" and name != ROOT:
            parent = self._parent if self._has("account", self._parent) else ""
            membership = {} if self._has(kind, name) else {"members_only": True}
            self._update(kind, name, {**self._limits(kind, words), "parent": parent, **membership})
        else:
            limits = self._limits("account", words)
            has_default_qos = limits.get("qos", ["normal"]) == ["normal"]
            if limits.keys() - {"shares", "qos"} or not has_default_qos:
                self._update("account", ROOT, limits | {"members_only": True})

    def _converted(self, kind: str, words: Mapping[str, str]) -> Fields:
        cleared = (word for word, text in words.items() if re.search("(^|=)-1(,|$)", text))
        self.skipped.update(f"the value -1 of {word}, which only `sacctmgr modify` applies" for word in cleared)
        return convert_fields(kind, words, self.skipped)

    def _limits(self, kind: str, words: Mapping[str, str]) -> Fields:
        """Convert a line's words. A QOS list with + or - changes the list that it inherits."""
        fields = self._converted(kind, words)
        qos_lists = (text for word, text in words.items() if word.lower() in ("qos", "qoslevel"))
        listed = next(qos_lists, "").lower()
        if any(qos.startswith(("+", "-")) for qos in listed.split(",")):
            removed = {qos[1:] for qos in listed.split(",") if qos.startswith("-")}
            fields["qos"] = sorted({*self._inherited_qos(), *fields["qos"]} - removed)
            if not fields["qos"]:
                self.skipped["the removal of the last QOS (set MaxSubmitJobs=0 to prevent submissions)"] += 1
        for qos in sorted({*fields.get("qos", ()), fields.get("default_qos", "")} - {"", "normal"}):
            if not self._has("qos", qos):
                self._entry("qos", qos)
                self.skipped[f"the limits of QOS {qos}, which the file does not define"] = 1
        return fields

    def _inherited_qos(self) -> list[str]:
        name = self._parent
        seen = set[str]()
        while name and name not in seen:
            fields = self.settings.get(("account", name)) or self._tree.fields("account", name)
            if fields.get("qos"):
                return list(fields["qos"])
            seen.add(name)
            name = fields.get("parent", "")
        return ["normal"]

    def _user(self, user: str, words: dict[str, str]) -> None:
        user_words = {word.lower(): words.pop(word) for word in list(words) if word.lower() in _OF_USER}
        if (user, self._parent) == (ROOT, ROOT):
            return
        if user_words.get("adminlevel", "none").lower() != "none":
            self.skipped[f"AdminLevel of {user} (create a token with the operator role)"] = 1
        coordinated_accounts = user_words.get("coordinator", "").split(",")
        self._coordinators += [(account.lower(), user) for account in coordinated_accounts if account]
        if not self._has("account", self._parent):
            self._entry("account", ROOT).update(members_only=True)
        name = f"{self._parent}:{user}"
        partition = user_words.get("partition", "")
        limits = self._limits("association", words)
        earlier = self.settings.get(("association", name))
        entry = self._entry("association", name)
        if earlier is None:
            self._update("association", name, limits | {"partitions": [partition] if partition else []})
        else:
            entry["partitions"] = [*entry["partitions"], partition] if partition and entry["partitions"] else []
            if any(entry.get(field) != value for field, value in limits.items()):
                self.skipped["different limits per partition (the user's first ones apply in all partitions)"] += 1
        user_fields = self._entry("user", user)
        user_fields["account"] = (
            user_words.get("defaultaccount", "").lower() or user_fields.get("account") or self._parent
        )

    def finish(self) -> None:
        for account, user in self._coordinators:
            if self._has("account", account):
                entry = self._entry("account", account)
                entry["coordinators"] = sorted({*entry.get("coordinators", ()), user})
            else:
                self.skipped[f"the coordinators of {account}, which the file does not define"] = 1
        attach_to_root(self.settings, self._tree)


def attach_to_root(settings: Settings, tree: AccountTree) -> None:
    """If the account root exists, make it the parent of all top-level accounts, as it is in Slurm."""
    if ("account", ROOT) in settings or tree.has("account", ROOT):
        accounts = set(tree.names("account"))
        accounts.update(name for kind, name in settings if kind == "account")
        for name in sorted(accounts - {ROOT}):
            fields = settings.get(("account", name), tree.fields("account", name))
            if not fields.get("parent"):
                settings["account", name] = fields | {"parent": ROOT}


def read_dump(text: str, tree: AccountTree) -> tuple[Settings, list[str]]:
    """Return the settings that a dump adds to `tree` or changes, and what they lack. Raises InvalidValue."""
    reader = _Reader(tree)
    clusters = set[str]()
    first_lines = dict[str, int]()
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        match = _LINE.fullmatch(line)
        if match is None:
            raise InvalidValue(
                f"line {number}", line, "Begin it with Cluster, Parent, Account, User or QOS, and a dash."
            )
        name, *words = _split(match[2])
        malformed = [word for word in words if "=" not in word]
        if not _unquoted(name):
            malformed.append(line)
        if malformed:
            raise InvalidValue(f"line {number}", malformed[0], "Use 'NAME':WORD=VALUE, with a colon before each word.")
        kind = match[1].lower()
        if kind == "cluster":
            clusters.add(_unquoted(name))
        if len(clusters) > 1:
            raise InvalidValue(f"line {number}", line, "A file can describe only one cluster.")
        pairs = (word.partition("=") for word in words)
        try:
            reader.read(kind, _unquoted(name), {word.strip(): _unquoted(value) for word, _, value in pairs})
        except InvalidValue as error:
            raise error.for_field(f"line {number}: {error.field}") from None
        first_lines |= {text: number for text in reader.skipped if text not in first_lines}
    if not clusters and not reader.settings:
        raise InvalidValue("file", "", "It has no accounts. Use the output of `sacctmgr dump CLUSTER`.")
    reader.finish()
    notes = _skipped_notes(reader, first_lines)
    return reader.settings, notes


def _skipped_notes(reader: _Reader, first_lines: dict[str, int]) -> list[str]:
    """Describe each skipped setting, with the line on which it first occurs."""
    notes = []
    for text, count in reader.skipped.items():
        if text not in first_lines:
            notes.append(text)
        elif count > 1:
            notes.append(f"{text} (line {first_lines[text]} and {count - 1} more)")
        else:
            notes.append(f"{text} (line {first_lines[text]})")
    return notes


def _split(text: str) -> list[str]:
    """Split a line at the colons between its words. The result has at least one item."""
    marked = _SEPARATOR.sub(lambda match: "\0" if match[1] else match[0], text)
    return [part for part in marked.split("\0") if part.strip()] or [""]


def _unquoted(text: str) -> str:
    text = text.strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        return text[1:-1]
    return text


def format_dump(cluster: str, tree: AccountTree) -> Iterator[str]:
    """Yield the lines of a dump that `read_dump` converts back to the same accounts, associations and QOS."""
    yield from (_line("QOS", name, "qos", tree.fields("qos", name)) for name in tree.names("qos"))
    yield _line("Cluster", cluster, "association", tree.fields("account", ROOT))
    members: dict[str, list[str]] = {ROOT: []}
    defaults: dict[str, str] = {}
    for account, user in tree.pairs:
        if user:
            default = defaults.setdefault(user, tree.fields("user", user).get("account") or account)
            members.setdefault(account, []).extend(_user_lines(tree, account, user, default))
        elif account != ROOT:
            fields = tree.fields("account", account)
            line = _line("Account", account, "account", fields | {"parent": None})
            members.setdefault(fields.get("parent") or ROOT, []).append(line)
            members.setdefault(account, [])
    for parent, lines in members.items():
        if lines or parent == ROOT:
            yield f"Parent - '{parent}'"
            yield from lines


def omitted_from_dump(tree: AccountTree) -> Iterator[str]:
    """Yield each setting with the fields that loading its dump into an empty cluster would not restore."""
    loaded, _ = read_dump("\n".join(format_dump("cluster", tree)), AccountTree([]))
    with_members = {account for account, user in tree.pairs if user}
    for (kind, name), fields in tree.settings.items():
        if kind in ("account", "association", "qos", "user"):
            old = setting(kind, dict(fields))
            new = setting(kind, dict(loaded.get((kind, name), {})))
            names = (field for field in old.__struct_fields__ if field not in _RESTORED_DIFFERENTLY)
            lost = [field for field in names if getattr(old, field) != getattr(new, field)]
            if "resources_max" in lost and _lacks_only_tasks(old, new):
                lost[lost.index("resources_max")] = "tasks in resources_max"
            if kind == "association" and "shares" in lost and fields.get("shares") is None:
                lost.remove("shares")  # The dump states the inherited value.
            has_members = fields.get("users") or name in with_members
            if kind == "account" and name != ROOT and not (has_members or fields.get("members_only")):
                lost.append("that it is open to all users")
            if lost:
                yield f"{kind}/{name}: {', '.join(lost)}"


def _lacks_only_tasks(old: Any, new: Any) -> bool:
    return bool(old.resources_max.keys() - new.resources_max.keys() == {"tasks"})


def _user_lines(tree: AccountTree, account: str, user: str, default_account: str) -> Iterator[str]:
    fields = tree.own(account, user)
    user_words = f":DefaultAccount='{default_account}'"
    if accounts := tree.coordinated_by(user):
        user_words += f":Coordinator='{','.join(accounts)}'"
    for partition in fields.get("partitions") or [""]:
        suffix = f":Partition='{partition}'" if partition else ""
        yield _line("User", user, "association", fields) + user_words + suffix


def _line(label: str, name: str, kind: str, fields: Mapping[str, Any]) -> str:
    written: dict[str, str] = {}
    for word in WORDS:
        if kind not in word.kinds or word.field in written:
            continue
        if word.syntax == "seconds":
            written[word.field] = f":{word.dump_name}={fields[word.field]:.0f}" if fields.get(word.field) else ""
        elif text := format_word(word, fields):
            if word.is_quoted:
                quote = '"' if "'" in text else "'"
                text = f"{quote}{text}{quote}"
            written[word.field] = f":{word.dump_name}={text}"
    return f"{label} - '{name}'{''.join(written.values())}"
