"""The account database that all simulated hosts share."""

import grp
import pwd
from pathlib import Path

FIRST_UID = 4100


class AccountDatabase:
    """Contains root and the added users. Each account has a group of the same name."""

    def __init__(self, homes: Path) -> None:
        self._homes = homes
        self._accounts: dict[str | int, pwd.struct_passwd] = {}
        self.root = self._create("root", 0)

    def add(self, name: str) -> pwd.struct_passwd:
        """Return an account, and create it with its home directory if it does not exist."""
        return self._accounts.get(name) or self._create(name, FIRST_UID + len(self._accounts))

    def substitutes(self) -> dict[str, object]:
        return {
            "pwd.getpwnam": self._accounts.__getitem__,
            "pwd.getpwuid": self._accounts.__getitem__,
            "grp.getgrnam": self._group,
            "grp.getgrgid": self._group,
            "os.getgrouplist": lambda _name, gid: [gid],
        }

    def _create(self, name: str, uid: int) -> pwd.struct_passwd:
        home = self._homes / name
        home.mkdir(parents=True)
        account = pwd.struct_passwd((name, "x", uid, uid, "", str(home), "/bin/sh"))
        self._accounts[name] = account
        self._accounts[uid] = account
        return account

    def _group(self, name_or_gid: str | int) -> grp.struct_group:
        account = self._accounts[name_or_gid]
        return grp.struct_group((account.pw_name, "x", account.pw_gid, []))
