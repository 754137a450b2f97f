"""Check that the Python clients use the generated requests and document types, so that mypy sees what they read."""

import ast
import re
from pathlib import Path

import pytest

from tests.style.syntax import parsed

ROOT = Path(__file__).parents[2]
CLIENTS = (
    "fofoca",
    "fofoca_cli",
    "fofoca_cli/support",
    "fofoca_cli/lab",
    "node/operations",
    "fofoca_cli/slurm",
)
NOT_CHECKED = ("fofoca/routes.py", "fofoca_cli/compose/", "fofoca_cli/slurm/site_import/slurm_conf.py")
"""The generated requests, and the readers of Compose's and Slurm's files."""
UNTYPED = re.compile(r"\bAny\b|\[str, object\]")
NOT_RESPONSES = {"body", "fields", "filters", "given", "options", "opts"}
"""The names for dictionaries whose keys depend on the user: job bodies, a setting's fields, and a command's options."""
EXCEPTIONS = {
    ("fofoca/errors.py", "document"): "an error response, which can come from a proxy",
    ("fofoca/functions/loaded_code.py", "namespace"): "the variables of a module or class",
    ("fofoca/functions/worker/initializer.py", "received"): "the global variables of a pickled function",
    ("fofoca/requirements.py", "tools"): "a part of a pyproject.toml",
    ("fofoca/submitter.py", "job"): "a job's body",
    ("fofoca/sync.py", "jobs"): "the bodies of jobs",
    ("fofoca/sync_differences.py", "bodies"): "the bodies of jobs",
    ("fofoca/wholes.py", "problem"): "an error response",
    ("fofoca/workflows.py", "document"): "a workflow file",
    ("fofoca_cli/commands/compose_volumes.py", "mount"): "a part of a job's body",
    ("fofoca_cli/commands/queue.py", "row"): "sums with a column for each custom resource",
    ("fofoca_cli/commands/settings.py", "value"): "any field of a setting",
    ("fofoca_cli/explanation.py", "reason"): "a reason, whose fields depend on its kind",
    ("fofoca_cli/job_body.py", "life"): "a part of a job's body",
    ("fofoca_cli/lxc_import/importer.py", "typed"): "a command's options",
    ("fofoca_cli/sim/nodes.py", "runs"): "results of the simulator",
    ("fofoca_cli/sim/plan.py", "files"): "a command's options",
    ("fofoca_cli/lab/state.py", "raw"): "the lab's state file",
    ("fofoca_cli/slurm/associations.py", "settings"): "settings of all kinds, also from Slurm's files",
    ("fofoca_cli/slurm/options/components.py", "all_sizes"): "parts of a job's body",
    ("fofoca_cli/slurm/site_import/preemption_import.py", "partitions"): "settings from Slurm's files",
    ("fofoca_cli/slurm/options/request.py", "queueing"): "a part of a job's body",
}
"""The other untyped dictionaries that a file may read, and what they contain."""


def spelled_paths(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.startswith("/v1/"):
            yield node.lineno, node.value


def untyped_reads(tree):
    """Yield the untyped parameters and variables from which, or from whose items, a function reads a literal key."""
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        nodes = list(ast.walk(function))
        untyped = untyped_names(nodes)
        for node in nodes:
            match node:
                case (
                    ast.Subscript(value=ast.Name(name), slice=ast.Constant(str()), ctx=ast.Load())
                    | ast.Call(func=ast.Attribute(value=ast.Name(name), attr="get"), args=[ast.Constant(str()), *_])
                ) if name in untyped:
                    yield node.lineno, untyped[name]


def untyped_names(nodes):
    """Map each untyped name, and each variable that loops over one, to the name that has the annotation."""
    names = {}
    for node in nodes:
        match node:
            case ast.arg(name, ast.expr() as annotation) | ast.AnnAssign(ast.Name(name), annotation):
                if name not in NOT_RESPONSES and UNTYPED.search(ast.unparse(annotation)):
                    names[name] = name
    for node in nodes:
        match node:
            case ast.For(ast.Name(item), ast.Name(name)) | ast.comprehension(ast.Name(item), ast.Name(name)):
                if name in names:
                    names[item] = name
    return names


def untyped_responses(tree):
    """Yield the places where a response loses its type: the value of a `yield`, and an untyped result."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and node.returns and UNTYPED.search(ast.unparse(node.returns)):
            for statement in ast.walk(node):
                match statement:
                    case ast.Return(ast.Call(func=ast.Attribute(attr="json"))):
                        yield node.lineno, node.name
        if isinstance(node, ast.Expr):
            continue
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.Yield) and child.value and ast.unparse(child.value).startswith("API."):
                yield child.lineno, "yield"


ADVICE = {
    spelled_paths: "Call the route's method of fofoca/routes.py.",
    untyped_reads: "Annotate it with a type of fofoca.documents.",
    untyped_responses: "Return a type of fofoca.documents, and write `yield from call(API.method())`.",
}


@pytest.mark.slow
@pytest.mark.parametrize("rule", ADVICE)
def test_clients_use_generated_requests_and_types(rule):
    violations = []
    for client in CLIENTS:
        for path in sorted((ROOT / client).rglob("*.py")):
            file = path.relative_to(ROOT).as_posix()
            if file.startswith(NOT_CHECKED):
                continue
            for line, name in rule(parsed(path)):
                if (file, name) not in EXCEPTIONS:
                    violations.append(f"{file}:{line} {name}")
    assert not violations, "\n".join([ADVICE[rule], *violations])


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (spelled_paths, "agents.get(f'/v1/jobs/{job}')"),
        (untyped_reads, "def state(job: dict[str, Any]): return job['state']"),
        (untyped_reads, "def state(job: Any): return job.get('state')"),
        (untyped_reads, "def states(jobs: list[Mapping[str, Any]]): return [job['state'] for job in jobs]"),
        (untyped_responses, "def fetch() -> Any: return agents.get_job(1).json()"),
        (untyped_responses, "def fetch(): job = yield API.get_job(1)"),
    ],
)
def test_rule_finds_untyped_code(rule, source):
    assert len(list(rule(ast.parse(source)))) == 1
