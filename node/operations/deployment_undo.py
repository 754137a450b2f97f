"""The steps with which a deployment rolls back its own failure, before the next deployment of its project starts."""

from fofoca.routes import API
from node.base.errors import ApiProblem
from node.operations.program import (
    FAILED,
    Memo,
    Program,
    Step,
    call,
    is_temporary,
    problem,
    progress,
    result,
    unless_missing,
)
from node.operations.services import EARLIER, AwaitServices, RemoveService, RollBack, Scale


class NoteServices(Step, frozen=True):
    """Record the state of services. The plan cannot do that, because earlier deployments may still change them."""

    names: tuple[str, ...]

    @property
    def title(self) -> str:
        return "read the current versions"

    def perform(self, memo: Memo) -> Program[None]:
        earlier: list[tuple[str, int | None, int]] = []
        for name in self.names:
            status = yield from unless_missing(API.get_service(name, owner=self.owner))
            if status is None:
                earlier.append((name, None, 0))
            else:
                earlier.append((name, status["version"], status["replicas"]))
        memo[EARLIER] = earlier


class RestoreServices(Step, frozen=True):
    """Return services to the state that `NoteServices` has recorded.

    They change in reverse order, so that each finds its ports and volumes free again.
    """

    project: str

    @property
    def title(self) -> str:
        return f"roll back {self.project}"

    def perform(self, memo: Memo) -> Program[None]:
        yield progress(f"The deployment failed. Rolling back {self.project}.")
        errors = []  # One service that cannot return must not stop the others.
        for name, version, replicas in reversed(memo.get(EARLIER, [])):
            try:
                yield from self._restore(name, version, replicas, memo)
            except ApiProblem as error:
                if is_temporary(error):
                    raise
                errors.append(str(error))
        if errors:
            raise problem(" ".join(errors), FAILED)
        yield result(f"{self.project}: rolled back")

    def _working_version(self, name: str, version: int) -> Program[int]:
        """Return `version`, or an earlier healthy one if it has failed during its monitoring period."""
        stored = yield from call(API.list_service_versions(name, owner=self.owner))
        healthy = [other["number"] for other in stored if other["outcome"] == "healthy" and other["number"] <= version]
        return max(healthy, default=version)

    def _restore(self, name: str, version: int | None, replicas: int, memo: Memo) -> Program[None]:
        owner = self.owner
        status = yield from unless_missing(API.get_service(name, owner=owner))
        if status is None:
            if version is not None:
                raise problem(f"The service {name} was removed. Deploy the earlier file to restore it.")
            return
        if version and status["version"] != version:
            version = yield from self._working_version(name, version)
        if (status["version"], status["replicas"]) == (version, replicas):
            return
        # A service that never had a working version can only be stopped.
        if not version:
            replicas = 0
        steps: list[Step] = [Scale(name, min(replicas, status["replicas"]), shared=True, owner=owner)]
        if version:
            steps += [RollBack(name, version, owner=owner), Scale(name, replicas, shared=True, owner=owner)]
        steps.append(AwaitServices((name,), only_started=True, owner=owner))
        if version is None:
            steps.append(RemoveService(name, owner=owner))
        for step in steps:
            yield from step.perform(memo)
