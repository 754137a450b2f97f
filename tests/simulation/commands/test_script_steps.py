"""Batch scripts as the steps of a workflow."""

import json
from typing import Any
from unittest.mock import patch

import pytest

from fofoca import Client, WorkflowError, step_scripts
from fofoca.errors import ClusterWarning
from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_workflow_copies import directories, files
from tests.waiting import eventually

SCRIPT = "#!/bin/sh\n\n# A comment\n#SBATCH -N2 -n2 --mem=64M\n#SBATCH --time=10\nsrun ./solve\n"


def start(shell: Shell, workflow: str) -> Shell:
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    (ana.home / "project").mkdir()
    (ana.home / "project/mpi.sh").write_text(SCRIPT)
    (ana.home / "project/flow.toml").write_text(workflow)
    return ana


def submit(ana: Shell) -> dict[str, int]:
    jobs = json.loads(ana.output("fofoca submit --json --file project/flow.toml"))
    return dict(jobs.get("jobs", jobs))


def stored(shell: Shell, job: int) -> Any:
    """Return the parts of a job's spec that directives set, as its first container has them."""
    run, *_ = eventually("the job runs", lambda: shell.running(job))
    spec = run.allocation.spec
    shell.ok("job", "cancel", job)
    return spec.script, spec.gang, spec.request, spec.sizing, spec.time_limit_s


@with_shell
def test_step_is_the_job_that_submit_makes_of_its_script(shell: Shell) -> None:
    forms = [
        "script = \"mpi.sh 'a'\"",
        'script = ["mpi.sh", "a"]',
        'command = ["./mpi.sh", "a"]',
        'command = "./mpi.sh a"',
    ]
    steps = "".join(f"[jobs.s{number}]\n{form}\n" for number, form in enumerate(forms))
    ana = start(shell, f'[defaults]\ncommand = "false"\ntime = "5m"\n{steps}')
    directory = ana.home / "project"
    expected = stored(shell, int(ana.ok("submit", "--time", "5m", "-D", directory, directory / "mpi.sh", "a").out))
    assert (expected[0].tasks, expected[-1]) == (2, 300)
    assert [stored(shell, job) for job in submit(ana).values()] == [expected] * len(forms)


@with_shell
def test_other_commands_stay_commands(shell: Shell) -> None:
    commands = ['["sh", "mpi.sh"]', '"./mpi.sh | tail"', '["./late.sh"]', '["./absent.sh"]']
    ana = start(shell, "".join(f"[jobs.s{number}]\ncommand = {text}\n" for number, text in enumerate(commands)))
    (ana.home / "project/late.sh").write_text("#!/bin/sh\ntrue\n#SBATCH -N2\n")
    scripts = [stored(shell, job)[0] for job in submit(ana).values()]
    assert [bool(script and script.text) for script in scripts] == [False] * len(commands)


@with_shell
def test_script_has_rows_and_passes_on_the_artifacts_of_its_first_node(shell: Shell) -> None:
    steps = '[jobs.a]\nscript = "mpi.sh"\nnodes = 2\nartifacts = "out"\n'
    ana = start(shell, f'{steps}[jobs.b]\nneeds = "a"\nscript = "row.sh {{x}}"\neach-row = "rows.csv"\n')
    (ana.home / "project/row.sh").write_text("#!/bin/sh\n")
    (ana.home / "project/rows.csv").write_text("x\n1\n2\n")
    jobs = submit(ana)
    for directory in directories(shell, jobs["a"]):
        (directory / "out").write_text("a")
    first = min(shell.running(jobs["a"]), key=lambda run: run.name)
    shell.cluster.hosts[first.host].containers[first.name].plan(shell.cluster.clock.now_s, Exit(exit_code=0))
    shell.advance(30)
    assert list(map(files, directories(shell, jobs["b"]))) == [{"out": "a"}] * 2


@with_shell
def test_mistake_names_its_step(shell: Shell) -> None:
    ana = start(shell, "")
    (ana.home / "project/bad.sh").write_text("#!/bin/sh\n#SBATCH --time=soon\n")
    for keys, message in {
        'script = "mpi.sh"\ncommand = "true"': "both `command` and `script`",
        'script = "absent.sh"': "absent.sh: No such file",
        'script = "flow.toml"': "does not look like a batch script",
        'script = "bad.sh"': "soon",
        'script = "it\'s"': "Use a path with arguments",
        "script = []": "Use a path with arguments",
        'script = "mpi.sh"\npip = "numpy"': "need a command",
        'script = "mpi.sh"\narray = "1-2"\noutput = "out"': "All tasks would overwrite",
    }.items():
        (ana.home / "project/flow.toml").write_text(f"[jobs.a]\n{keys}")
        result = ana.run("fofoca submit --file project/flow.toml")
        assert (result.code, "jobs.a" in result.err, message in result.err) == (2, True, True), result.err


@with_shell
def test_python_client_submits_the_same_job(shell: Shell, monkeypatch) -> None:
    ana = start(shell, '[defaults]\nimage = "busybox"\n[jobs.a]\nscript = "mpi.sh 1"\nmemory = "32M"')
    (ana.home / "project/mpi.sh").write_text(SCRIPT.replace("--time=10", "--time=10 --cpu-freq=low"))
    client: Client = shell.client()
    with pytest.warns(ClusterWarning, match="mpi.sh: .*--cpu-freq"):
        job = client.submit_workflow(ana.home / "project/flow.toml")["a"].id
    script, *sizes = stored(shell, job)
    assert tuple(sizes) == stored(shell, submit(ana)["a"])[1:]
    assert (script.arguments, script.directory) == (("1",), str(ana.home / "project"))
    with pytest.raises(WorkflowError, match=r"^jobs\.b: .*absent\.sh: No such file"):
        client.submit_workflow({"jobs": {"b": {"script": "absent.sh"}}})
    monkeypatch.setattr(step_scripts.importlib.util, "find_spec", lambda _name: None)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(WorkflowError, match=r"jobs\.a: A batch script needs the `fofoca` command"):
        client.submit_workflow(ana.home / "project/flow.toml")


@with_shell
def test_script_with_a_work_directory_can_be_submitted_from_a_private_one(shell: Shell) -> None:
    ana = start(shell, "")
    submit = "fofoca submit --chdir /private {} project/mpi.sh"
    with patch("node.base.notation.output_paths.PRIVATE_DIRECTORIES", ("/private",)):
        assert "would be lost" in ana.run(submit.format("")).err
        assert "would be lost" in ana.run(submit.format("--artifact out --output /private/out")).err
        ana.output(submit.format("--artifact out"))
