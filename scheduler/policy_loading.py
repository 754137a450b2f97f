"""Import an operator's placement policy or submission rule. The state machines never import code.

Pass only a name from the agent's own configuration or from an explicit argument, never one from a snapshot or a
request.
"""

from collections.abc import Callable
from importlib import import_module
from importlib.machinery import PathFinder
from runpy import run_path
from typing import Any

from scheduler.model.config import PLACEMENT_POLICIES, check_placement_policy
from scheduler.model.errors import InvalidSpec
from scheduler.placement.custom_score import PolicyError, ScoreFunction


def load_score_function(policy: str, directory: str) -> ScoreFunction | None:
    """Return the function of a `module:function` policy, or None for a built-in policy."""
    check_placement_policy(policy)
    if policy in PLACEMENT_POLICIES:
        return None
    return load_function(policy, directory, "placement policy", "request, node")


def load_function(policy: str, directory: str, purpose: str, parameters: str) -> Callable[..., Any]:
    """Return the function that `module:function` names. `purpose` and `parameters` describe it in errors.

    The module is a file in `directory`, or else an installed one. Raises InvalidSpec if there is no such function, and
    PolicyError if the module's code fails.
    """
    module, _, name = policy.partition(":")
    if not module or not name:
        raise InvalidSpec("policy", policy, "Use the form MODULE:FUNCTION.")
    try:
        function: Callable[..., Any] | None = _globals_of(module, directory).get(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            remedy = f"The module {module} was not found. Put its file in {directory}, or install it."
            raise InvalidSpec("policy", policy, remedy) from None
        raise PolicyError(f"Cannot import the {purpose} {policy}: {error!r}") from error
    if not callable(function):
        raise InvalidSpec("policy", policy, f"Define the function {name}({parameters}) in the module {module}.")
    return function


def policy_file(policy: str, directory: str) -> str | None:
    """Return the source file of a `module:function` policy that has been loaded, if its module has one."""
    module, _, _ = policy.partition(":")
    return _local_file(module, directory) or import_module(module).__file__


def _local_file(module: str, directory: str) -> str | None:
    # The directory stays out of the import path, where its other files could replace Fofoca's modules.
    spec = None if "." in module else PathFinder.find_spec(module, [directory])
    return None if spec is None else spec.origin


def _globals_of(module: str, directory: str) -> dict[str, Any]:
    path = _local_file(module, directory)
    if path is None:
        return vars(import_module(module))
    return run_path(path, run_name="placement_policy")
