"""The `add`, `modify` and `delete` commands of sacctmgr.

A command computes all of its changes before it sends the first, so a mistyped word changes nothing.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from fofoca.documents import SettingChangeBody
from fofoca.warning_kinds import as_advice, as_delay
from fofoca_cli.slurm import settings_writer
from fofoca_cli.slurm.agent_client import AgentClient, warn
from fofoca_cli.slurm.associations import ROOT, AccountTree
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.limit_words import Fields, find_word, limited_gres, set_word, tres_name
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.option_parser import OptionError
from node.base.errors import ApiProblem, InvalidValue
from scheduler.model.user_names import USER_NAME, USER_NAME_EXPECTED

_ASSIGNMENT = re.compile(r"([^=]*?)([+-]?=)(.*)", re.DOTALL)
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}|\*")
RETRIES_MAX = 20


class Change(NamedTuple):
    """A setting to write, or to remove if `fields` is None."""

    kind: str
    name: str
    fields: Fields | None
    is_optional: bool = False
    """Whether the command still has its main effect if a coordinator's role or an upgrade prevents this change."""


class Command:
    """The words of a command: the entries that it selects, and the values that it assigns."""

    def __init__(self, verb: str, kind: str, words: Sequence[str], tree: AccountTree) -> None:
        self.verb = verb
        self.kind = kind
        self.tree = tree
        self.names: list[str] = []
        self.accounts: list[str] = []
        self.default_account = ""
        self.partitions: list[str] = []
        self.assignments: list[tuple[str, str, str]] = []
        is_setting = verb == "add"
        for word in words:
            if word.lower() in ("set", "where"):
                is_setting = verb == "add" or word.lower() == "set"
            elif match := _ASSIGNMENT.fullmatch(word):
                name, operator, text = match.groups()
                self._read(name, operator, text.strip("'\""), is_setting)
            else:
                self.names += self._names(kind, word)

    def _read(self, name: str, operator: str, text: str, is_setting: bool) -> None:
        key = name.lower().removesuffix("s")
        selects = self.verb == "add" or not is_setting
        if key == "cluster":
            check_cluster_names(text, "Cluster=", cluster_name)
        elif selects and key in ("name", self.kind.removesuffix("s")):
            self.names += self._names(self.kind, text)
        elif selects and key == "account" and self.kind in ("user", "coordinator"):
            self.accounts += self._names("account", text)
        elif (self.verb, self.kind, key) == ("add", "user", "partition"):
            self.partitions += text.split(",")
        elif not is_setting:
            raise OptionError(f"error: Unknown condition: {name}{operator}{text}. Put changes after the word `set`.")
        elif self.kind == "user" and key in ("defaultaccount", "account"):
            self.default_account = self.tree.canonical("account", text)
        elif (key, text.lower()) != ("adminlevel", "none"):
            self.assignments.append((name, operator, text))

    def _names(self, kind: str, text: str) -> list[str]:
        if kind == "coordinator":
            kind = "user"
        names = [self.tree.canonical(kind, name.strip()) for name in text.split(",") if name.strip()]
        for name in names:
            if kind == "user" and name != "*" and not USER_NAME.fullmatch(name):
                raise OptionError(f"error: Invalid user name {name!r}. {USER_NAME_EXPECTED}")
            if kind != "user" and not _NAME.fullmatch(name):
                raise OptionError(f"error: Invalid {kind} name {name!r}. Use 1 to 63 letters, digits, '.', '_' or '-'.")
        return names

    def apply(self, kind: str, name: str, inherited_qos: Sequence[str] = ()) -> Change:
        """Return a setting with the command's assignments applied."""
        fields = self.tree.fields(kind, name)
        for word, operator, text in self.assignments:
            field = find_word("association" if kind == "user" else kind, word).field
            if field == "qos" and not fields.get("qos"):
                fields["qos"] = list(inherited_qos)
            if field in ("qos", "default_qos", "parent", "preempts"):
                value_kind = "account" if field == "parent" else "qos"
                text = ",".join(self.tree.canonical(value_kind, part) for part in text.split(","))
            set_word(kind, fields, word, operator, text)
        return Change(kind, name, fields)


def change(verb: str, kind: str, words: Sequence[str], *, quiet: bool) -> int:
    """Add, modify or delete accounts, users or QOS, and return the exit code."""
    if kind not in ("account", "user", "qos", "coordinator"):
        raise OptionError(f"error: Cannot change {kind} entries. Use account, user, coordinator or qos.")
    for _ in range(RETRIES_MAX):
        try:
            return _change_once(verb, kind, words, quiet=quiet)
        except ApiProblem as problem:
            if problem.status != 409:  # A conflict means that another command has changed the same list.
                raise
    return _change_once(verb, kind, words, quiet=quiet)


def _change_once(verb: str, kind: str, words: Sequence[str], *, quiet: bool) -> int:
    agent = AgentClient()
    command = Command(verb, kind, words, AccountTree(agent.list_settings()))
    selects_by_account = command.accounts and verb != "add"
    if not command.names and not selects_by_account:
        raise OptionError(f"error: Specify the name of the {kind} to {verb}.")
    try:
        if kind == "coordinator":
            compute = _coordinators
        else:
            compute = _deletions if verb == "delete" else _writes
        changes = list(compute(command))
    except InvalidValue as error:
        raise OptionError(f"error: Unknown option: {error}") from None
    if not changes:
        print({"add": " Nothing new added.", "modify": " Nothing modified", "delete": " Nothing deleted"}[verb])
        return 1
    if verb == "delete" and kind in ("account", "user"):
        _require_no_jobs(agent, command)
    for change in _send(agent, changes, command.tree):
        if not quiet:
            # A deletion also modifies the settings that refer to the deleted entry.
            action = "modify" if verb == "delete" and change.fields is not None else verb
            print(f" {action.capitalize()} {change.kind} {change.name}")
    _warn_about_unknown_gres(agent, command)
    return 0


def _warn_about_unknown_gres(agent: AgentClient, command: Command) -> None:
    """Warn about each GRES that the command limits and no node has.

    The limit is stored anyway, because an operator may set it before the nodes join. --quiet does not suppress the
    warning, because a misspelled name leaves the intended resource unlimited.
    """
    names = [name for word, _, text in command.assignments for name in limited_gres(command.kind, word, text)]
    if not names:
        return
    try:
        offered = {tres_name(name) for node in agent.list_nodes() for name in node["allocatable"].get("extra", {})}
    except ApiProblem as problem:
        warn(as_advice(f"warning: The limit is stored, but its GRES could not be checked: {problem}"))
        return
    offered_names = sorted(offered)
    for tres in dict.fromkeys(map(tres_name, names)):
        if tres not in offered_names:
            advice = f"The nodes have {', '.join(offered_names)}." if offered_names else "The nodes have no GRES."
            warn(
                as_delay(
                    f"warning: No node has {tres}, so its limit has no effect until a node offers it. {advice} "
                    f"To remove the limit, set {tres}=-1."
                )
            )


def _changed_fields(old: Fields, new: Fields) -> Fields:
    """Return the fields that differ, with None for a removed one. The others would undo a concurrent command."""
    return {field: new.get(field) for field in old | new if old.get(field) != new.get(field)}


def _bodies(changes: Sequence[Change], tree: AccountTree) -> list[SettingChangeBody]:
    """Return the last change of each setting. Lists and maps are edited here, so their old values must still hold."""
    bodies: dict[tuple[str, str], SettingChangeBody] = {}
    for kind, name, new, _ in changes:
        body: SettingChangeBody = {"kind": kind, "name": name, "fields": None}
        if new is not None:
            old = tree.fields(kind, name)
            fields = _changed_fields(old, new)
            edited = [field for field, value in fields.items() if isinstance(value, list | dict)]
            body["fields"] = fields
            body["expected"] = {field: old.get(field) for field in edited}
        bodies.pop((kind, name), None)
        bodies[kind, name] = body
    return list(bodies.values())


def _send(agent: AgentClient, changes: list[Change], tree: AccountTree) -> list[Change]:
    """Make the changes together, without the optional ones if those are not permitted. Return those that were made."""
    try:
        settings_writer.write(agent, _bodies(changes, tree))
    except ApiProblem as problem:
        required = [change for change in changes if not change.is_optional]
        if required == changes or problem.code not in ("not-permitted", "invalid-value"):
            raise
        settings_writer.write(agent, _bodies(required, tree))
        for kind, name, _, is_optional in changes:
            if is_optional:
                warn(as_advice(f"warning: {kind} {name} was not changed: {problem}"))
        return required
    return changes


def _coordinators(command: Command) -> Iterator[Change]:
    if command.verb == "modify" or not command.accounts or not command.names:
        raise OptionError("error: Use `add coordinator` or `delete coordinator` with Account=LIST and Names=LIST.")
    for account in command.accounts:
        if not command.tree.has("account", account):
            raise OptionError(f"error: This account '{account}' doesn't exist.")
        fields = command.tree.fields("account", account)
        old = set(fields.get("coordinators", ()))
        new = old | {*command.names} if command.verb == "add" else old - {*command.names}
        if new != old:
            yield Change("account", account, fields | {"coordinators": sorted(new), "members_only": True})


def _writes(command: Command) -> Iterator[Change]:
    tree = command.tree
    kind = command.kind
    if command.verb == "modify" and not (command.assignments or command.default_account):
        raise OptionError("error: You didn't give me anything to set. Put changes after the word `set`.")
    if kind == "user":
        if command.verb == "add":
            yield from _add_users(command)
        else:
            yield from _modify_users(command)
        return
    for name in command.names:
        is_root = (kind, name) == ("account", ROOT)
        exists = tree.has(kind, name) or is_root or (kind, name) == ("qos", "normal")
        must_exist = command.verb == "modify"
        if exists != must_exist:
            continue
        fields = command.apply(kind, name, tree.effective(name, user="")["qos"]).fields or {}
        if kind == "account" and not is_root and tree.has(kind, ROOT) and not fields.get("parent"):
            fields["parent"] = ROOT
        if is_root and not tree.has(kind, name):
            fields["members_only"] = True
        yield Change(kind, name, fields)
        if is_root:
            for account in tree.names(kind):  # Its limits apply to the accounts below it.
                if account != ROOT and not tree.fields(kind, account).get("parent"):
                    yield Change(kind, account, tree.fields(kind, account) | {"parent": ROOT})


def _add_users(command: Command) -> Iterator[Change]:
    tree = command.tree
    accounts = list(dict.fromkeys(filter(None, (*command.accounts, command.default_account))))
    if not accounts:
        raise OptionError("error: Need name of account to add user to.")
    if missing := [account for account in accounts if not tree.has("account", account)]:
        raise OptionError(f"error: This account '{missing[0]}' doesn't exist. Add it with `sacctmgr add account`.")
    for user in command.names:
        for account in accounts:
            name = f"{account}:{user}"
            partitions = set(tree.fields("association", name).get("partitions", ()))
            # A command without partitions lifts the restriction, so "" stands for all partitions.
            adds_partitions = partitions and not partitions.issuperset(command.partitions or [""])
            if not tree.has("association", name) or adds_partitions:
                association = command.apply("association", name, tree.effective(account, user="")["qos"]).fields or {}
                association.pop("partitions", None)
                if command.partitions:
                    association["partitions"] = sorted({*partitions, *command.partitions})
                yield Change("association", name, association)
        fields = tree.fields("user", user)
        default = command.default_account or fields.get("account") or accounts[0]
        if default != fields.get("account"):
            yield Change("user", user, fields | {"account": default}, is_optional=not command.default_account)


def _selected(command: Command) -> dict[str, list[str]]:
    """Return the selected accounts of each selected user."""
    selected: dict[str, list[str]] = {} if command.accounts else {user: [] for user in command.names}
    for account, user in command.tree.pairs:
        matches_user = not command.names or user in command.names
        matches_account = not command.accounts or account in command.accounts
        if user and matches_user and matches_account:
            selected.setdefault(user, []).append(account)
    return {user: accounts for user, accounts in selected.items() if accounts or command.tree.has("user", user)}


def _modify_users(command: Command) -> Iterator[Change]:
    """Change the selected associations. The limits of a user who has none are stored in the user's own setting."""
    tree = command.tree
    sets_qos = any(find_word("association", word).field.endswith("qos") for word, _, _ in command.assignments)
    for user, accounts in _selected(command).items():
        fields = tree.fields("user", user)
        if command.accounts or sets_qos or any(tree.has("association", f"{account}:{user}") for account in accounts):
            if command.assignments:
                for account in accounts:
                    yield command.apply("association", f"{account}:{user}", tree.effective(account, "")["qos"])
        else:
            fields = command.apply("user", user).fields or {}
        if default := command.default_account:
            is_open = tree.has("account", default) and not any(
                account == default and name for account, name in tree.pairs
            )
            if (default, user) not in tree.pairs and not is_open:
                raise OptionError(f"error: User {user} is not in account {default}. Use `sacctmgr add user` first.")
            fields["account"] = default
        if fields != tree.fields("user", user):
            yield Change("user", user, fields)


def _deletions(command: Command) -> Iterator[Change]:
    tree = command.tree
    if command.kind == "user":
        yield from _delete_users(command)
        return
    for name in command.names:
        if not tree.has(command.kind, name):
            continue
        if command.kind == "qos":
            yield from _without_qos(tree, name)
        elif users := [user for user in tree.names("user") if tree.fields("user", user).get("account") == name]:
            raise OptionError(f"error: Cannot delete {name}: it is the default account of {', '.join(users)}.")
        yield Change(command.kind, name, fields=None)
        if command.kind == "account":
            members = (
                association for association in tree.names("association") if association.partition(":")[0] == name
            )
            yield from (Change("association", association, None) for association in members)


def _without_qos(tree: AccountTree, qos: str) -> Iterator[Change]:
    for kind in ("account", "association"):
        for name in tree.names(kind):
            fields = tree.fields(kind, name)
            if fields.get("default_qos") == qos:
                raise OptionError(f"error: Cannot delete {qos}: it is the default QOS of {kind} {name}.")
            if qos in fields.get("qos", ()):
                yield Change(kind, name, fields | {"qos": [qos_name for qos_name in fields["qos"] if qos_name != qos]})


def _delete_users(command: Command) -> Iterator[Change]:
    tree = command.tree
    selected = _selected(command)
    accounts_with_users = {account for account, user in tree.pairs if user and account not in selected.get(user, ())}
    closed_accounts: dict[str, Fields] = {}
    for name in sorted({account for accounts in selected.values() for account in accounts} - accounts_with_users):
        if not tree.has("account", name):
            continue
        fields = tree.fields("account", name)
        if not fields.get("members_only"):
            closed_accounts[name] = fields | {"members_only": True}  # Otherwise it would be open to all users.
            yield Change("account", name, closed_accounts[name], is_optional=True)
    for user, accounts in selected.items():
        remaining = [account for account, member in tree.pairs if member == user and account not in accounts]
        if remaining and tree.fields("user", user).get("account") in accounts:
            raise OptionError(
                f"error: Cannot remove {user} from the default account. Set another DefaultAccount first."
            )
        names = (f"{account}:{user}" for account in accounts)
        yield from (Change("association", name, None) for name in names if tree.has("association", name))
        if not remaining and tree.has("user", user):
            yield Change("user", user, None, is_optional=bool(accounts))
    for account in tree.names("account"):
        fields = closed_accounts.get(account) or tree.fields("account", account)
        users = [user for user in fields.get("users", ()) if account not in selected.get(user, ())]
        if len(users) < len(fields.get("users", ())):
            yield Change("account", account, fields | {"users": users})


def _require_no_jobs(agent: AgentClient, command: Command) -> None:
    """Raise OptionError if an account or user to delete has unfinished jobs, which would lose their limits."""
    users, accounts = (command.names, command.accounts) if command.kind == "user" else ([], command.names)
    for job in agent.jobs(state="pending,running", tasks="none"):
        account = job["asked"].get("account", "")
        matches_user = not users or job["owner"] in users
        matches_account = not accounts or account in accounts
        if matches_user and matches_account:
            raise OptionError(f"error: Job(s) active, cancel job(s) before remove. JobID = {job['id']}")
