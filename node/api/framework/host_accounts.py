"""Decide who may act as the host account of a job. Exec sessions and admission both apply this rule.

Owning or managing a job is not sufficient, because a schedule can run as the account of the operator who created it.
"""

from operator import attrgetter

from node.api.framework.services import AdmissionRules
from node.base.errors import NotPermitted
from node.security.tokens import Principal
from scheduler.model.file_patterns import expand_file_pattern
from scheduler.model.job import JobSpec
from scheduler.settings.change import Change

_PROGRAM = attrgetter("argv", "env", "script", "life.health")


def require_account(rules: AdmissionRules, caller: Principal, spec: JobSpec, action: str) -> None:
    """Raise NotPermitted if a job runs as a host account, and the caller is neither that user nor an administrator."""
    _require_agent_account(rules, caller, spec, action)
    if spec.user is None or caller.admin:
        return
    account = spec.user.name
    if caller.name != account:
        raise NotPermitted(
            f"Cannot {action}: it runs as the host account {account}. Only {account} and administrators can do that."
        )
    # An operator can obtain the task token of any user, by submitting a job on that user's behalf.
    if caller.is_task:
        raise NotPermitted(
            f"Cannot {action} with a task's token: it runs as the host account {account}. Use your own token or login."
        )


def _require_agent_account(rules: AdmissionRules, caller: Principal, spec: JobSpec, action: str) -> None:
    """Raise NotPermitted if a job is a plain process that only administrators may run. Their tasks already do."""
    is_plain_process = not spec.image and spec.user is None
    if rules.plain_restriction and is_plain_process and not (caller.admin or caller.is_task):
        raise NotPermitted(f"Cannot {action}. {rules.plain_restriction}")


def check_change(rules: AdmissionRules, caller: Principal, change: Change) -> None:
    """Raise NotPermitted if a change chooses a command or a file for an account as which the caller may not act."""
    old = change.old
    new = change.new
    if change.affects(_PROGRAM):
        _require_agent_account(rules, caller, new, "run this command")
    if old is None:
        # A rerun chooses no command, so operators may request one, as in Slurm. The owner of another account's job may
        # not, because removing its schedule must end the use of that account.
        if new.user is not None and new.user.name != caller.name and not caller.operator:
            require_account(rules, caller, new, f"rerun job {new.name}")
        return
    if _health_command(new) and _health_command(new) != _health_command(old):
        require_account(rules, caller, new, f"change the health command of job {new.name}")
    if _stream_files(new) != _stream_files(old):
        require_account(rules, caller, new, f"rename job {new.name}, whose file names contain %x")


def _health_command(spec: JobSpec) -> tuple[str, ...]:
    return spec.life.health.command if spec.life.health is not None else ()


def _stream_files(spec: JobSpec) -> list[str]:
    """Return the patterns of a script's input and output files, with the job's name filled in."""
    script = spec.script
    if script is None:
        return []
    patterns = (script.stdin, script.stdout, script.stderr)
    return [expand_file_pattern(pattern, {"x": script.title}) for pattern in patterns]
