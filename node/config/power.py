"""The `[power]` configuration section: the operator's programs that switch hosts off and on."""

from dataclasses import dataclass

from node.base.errors import InvalidConfig
from node.config.section import PATH, Section, setting


@dataclass(frozen=True, kw_only=True)
class PowerSection(
    Section,
    name="power",
    about="Programs that switch other hosts off and on. Their argument is a host's name. Set them on every host.",
):
    off_program: str | None = setting(None, "A program that switches a host off.", unset="no host sleeps", **PATH)
    on_program: str | None = setting(None, "A program that switches a host on.", unset="no host sleeps", **PATH)

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.off_program is None) != (self.on_program is None):
            name = "power.on_program" if self.off_program else "power.off_program"
            raise InvalidConfig(name, "", "Set both power.off_program and power.on_program, or neither.")
