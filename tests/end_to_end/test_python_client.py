"""The Python client and the executor against one lab. The lab runs plain processes, so the tests need no root."""

import asyncio
import concurrent.futures
import importlib
import itertools
import json
import os
import pickle
import random
import re
import stat
import subprocess
import sys
import threading
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

import fofoca as library
from fofoca.functions import payload
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = pytest.mark.slow
TIMEOUT_S = 120
GUIDE = Path(__file__).parents[2] / "docs/guides/python.md"


@pytest.fixture(scope="module")
def client(fofoca: CommandLine) -> Iterator[library.Client]:
    fofoca.ok("lab", "up", "--nodes", 2, "--runtime", "process", "--cpu", 1)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("FOFOCA_")]:
            patch.delenv(name)
        patch.setenv("FOFOCA_LAB", fofoca.lab)
        yield library.Client()


@pytest.fixture
def pool(client: library.Client) -> Iterator[library.Executor]:
    executor = library.Executor(client, cpu=0.25, memory="128M", parallelism=2)
    yield executor
    executor.shutdown(wait=False, cancel_futures=True)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def publish_wheel(index: Path, name: str, version: str, needs: str) -> None:
    """Add a wheel to a package index in a directory."""
    project = index / name.replace("_", "-")
    info = f"{name}-{version}.dist-info"
    project.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(project / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", f"__version__ = {version!r}\n")
        wheel.writestr(f"{name}.pth", f"import os; os.environ['{name}'] = 'activated'\n")
        requirement = f"Requires-Dist: {needs}\n" if needs else ""
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirement}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    (project / "index.html").write_text(
        "".join(f'<a href="{path.name}">{path.name}</a>' for path in project.glob("*.whl"))
    )


@pytest.mark.usefixtures("client")
def test_first_examples_of_guide_run(capsys: pytest.CaptureFixture[str]) -> None:
    Path("data.csv").write_text("a\nb\n")
    for example in re.findall(r"```python\n(import fofoca\n.*?)```", GUIDE.read_text(), re.DOTALL)[:2]:
        exec(example.replace('image="busybox",', ""), {})  # This lab has no containers.
    assert Path("results/out.txt").read_text().strip() == "2"
    assert re.fullmatch(r"\d+ succeeded \n31\n", capsys.readouterr().out)


def test_array_has_tasks_logs_and_events(client: library.Client) -> None:
    job = client.submit("echo $WORD $FOFOCA_TASK_INDEX; exit $FOFOCA_TASK_INDEX", array=2, cpu=0.1, env={"WORD": "é"})
    assert "".join(job.follow(1)) == "é 1\n"
    with pytest.raises(library.JobFailed):
        job.wait(TIMEOUT_S, check=True)
    assert [(task.state, task.exit_code) for task in job.tasks()] == [("succeeded", 0), ("failed", 1)]
    assert job.id in [status.id for status in client.jobs(state="failed")]
    assert next(client.events(job=job.id, follow=True)).kind == "job.submitted"
    with pytest.raises(library.NotFound):
        client.job(999_001).status()


def test_workflow_runs_and_reruns(client: library.Client) -> None:
    steps = {"a": {"command": "seq 5 > n", "artifacts": ["n"]}, "b": {"needs": ["a"], "command": "wc -l < n; false"}}
    jobs = client.submit_workflow({"defaults": {"cpu": 0.1}, "jobs": steps})
    assert (jobs["b"].wait(TIMEOUT_S).state, jobs["b"].logs().strip()) == ("failed", "5")
    assert list(jobs["b"].rerun_workflow(failed=True)) == ["b"]


def test_rerun_issues_the_warnings_of_a_submission(client: library.Client) -> None:
    with pytest.warns(library.ClusterWarning, match="cpu|cores"):
        job = client.submit("true", cpu=999)
    job.cancel()
    job.wait(TIMEOUT_S)
    with pytest.warns(library.ClusterWarning, match="cpu|cores"):
        job.rerun().cancel()


def test_submission_repeated_through_another_node_returns_same_job(client: library.Client) -> None:
    agents = client._operations.cluster.agents()
    first, second = (agents.with_addresses([address]) for address in agents.addresses)
    home = first.get("/v1/version").json()["node"]
    body = {"argv": ["true"], "cpu_milli": 100}
    submitted = first.request("POST", "/v1/jobs", body, headers={"Idempotency-Key": "k"}).json()
    assert second.post("/v1/jobs", body, home=home, key="k").json()["id"] == submitted["id"]
    with pytest.raises(library.InvalidRequest, match="`key` is missing"):
        second.post("/v1/jobs", body, home=home)


@pytest.mark.usefixtures("client")
def test_async_client_works_under_asyncio_and_trio() -> None:
    async def hello() -> str:
        async with library.AsyncClient() as client:
            job = await client.submit("echo hello", cpu=0.1, hold=True)
            with pytest.raises(library.WaitTimeout):
                await job.wait(0)
            await job.release()
            await job.wait(TIMEOUT_S, check=True)
            return await job.logs()

    assert asyncio.run(hello()) == trio.run(hello) == "hello\n"


def test_remote_exception_has_traceback_and_fails_dependents(pool: library.Executor) -> None:
    failing = pool.submit(lambda: {}["key"])
    dependent = pool.submit(len, {"nested": [failing]})
    assert isinstance(error := failing.exception(TIMEOUT_S), KeyError)
    assert "in <lambda>" in str(error.__cause__)
    assert isinstance(dependent.exception(TIMEOUT_S), library.DependencyFailed)


def test_crash_and_unpicklable_result_are_errors(pool: library.Executor) -> None:
    crash = pool.submit(lambda: os._exit(3))
    lock = pool.submit(lambda: threading.Lock())
    assert isinstance(crash.exception(TIMEOUT_S), library.JobFailed)
    assert "cannot pickle" in str(lock.exception(TIMEOUT_S))


def test_call_without_required_artifact_fails(client: library.Client) -> None:
    with library.Executor(client, cpu=0.1, artifacts=["model.bin"]) as pool:
        call = pool.submit(abs, -1)
        results = pool.map(abs, [-2], timeout=TIMEOUT_S)
        with pytest.raises(library.JobFailed, match=r"returned, but .* did not create the artifact model\.bin"):
            call.result(TIMEOUT_S)
        with pytest.raises(library.JobFailed, match=r"model\.bin"):
            list(results)


@pytest.mark.parametrize("method", ["submit", "map"])
def test_call_after_a_change_of_an_upload_is_refused(client: library.Client, method: str) -> None:
    file = Path("parameters")
    file.write_text("old")
    with library.Executor(client, cpu=0.1, upload=[file]) as pool:
        assert pool.submit(Path.read_text, file).result(TIMEOUT_S) == "old"
        file.write_text("edited")
        for _ in range(2):
            with pytest.raises(library.UnsafeCall, match=r"parameters has changed.*outdated-uploads"):
                getattr(pool, method)(len, ["a"])


def test_map_yields_values_before_exception(pool: library.Executor) -> None:
    results = pool.map(divmod, [1, 1, 1, 1], [2, 3, 0, 5], chunksize=4, timeout=TIMEOUT_S)
    assert [next(results), next(results)] == [(0, 1), (0, 1)]
    with pytest.raises(ZeroDivisionError):
        next(results)


def test_running_call_can_be_cancelled(pool: library.Executor) -> None:
    future = pool.submit(time.sleep, 1000)
    eventually("the call runs", future.running)
    assert future.cancel()
    assert concurrent.futures.wait([future], TIMEOUT_S).done == {future}
    assert future.job.wait(TIMEOUT_S).state == "cancelled"


def test_new_executor_attaches_by_job_id(pool: library.Executor) -> None:
    call = pool.submit(pow, 2, 5)
    sweep = pool.map(abs, [-1, -2]).job
    with library.Executor() as other:
        assert (other.attach(call.id).result(TIMEOUT_S), list(other.attach_map(sweep.id))) == (32, [1, 2])
        with pytest.raises(library.InvalidArgument, match="attach_map"):
            other.attach(sweep.id)


def test_rerun_of_failed_batches_gives_the_whole_map(pool: library.Executor, tmp_path: Path) -> None:
    file = tmp_path / "input"
    job = pool.map(lambda n: file.read_text() if n == 1 else "", range(2), chunksize=1).job
    assert job.wait(TIMEOUT_S).state == "failed"
    assert [type(result) for result in pool.attach_map(job, return_exceptions=True)] == [str, FileNotFoundError]
    file.write_text("found")
    again = job.rerun(failed=True)
    assert list(pool.attach_map(again)) == ["", "found"]
    assert again.logs() == "".join(again.follow()) == ""
    assert pool.client.job(again, this_run=True).logs() == ""  # The default is the first task, whose index is 1.


def test_rerun_of_a_future_repeats_only_its_failed_calls(pool: library.Executor, tmp_path: Path) -> None:
    file = tmp_path / "input"
    kept = pool.submit(os.urandom, 8)
    failing = pool.submit(file.read_bytes)
    last = pool.submit(b"".join, [kept, pool.submit(bytes, failing), failing])
    assert isinstance(last.exception(TIMEOUT_S), library.DependencyFailed)
    assert isinstance(pool.rerun(last).exception(TIMEOUT_S), library.DependencyFailed)
    file.write_bytes(b"x")
    assert pool.rerun(last).result(TIMEOUT_S) == kept.result() + b"xx"
    assert pool.rerun(kept) is kept


def test_map_can_return_exceptions(pool: library.Executor) -> None:
    def risky(number: int) -> float:
        return os._exit(3) if number == 4 else 6 / number

    values = pool.map(risky, [1, 0, 2, 3, 4, 6], chunksize=3, return_exceptions=True, timeout=TIMEOUT_S)
    shown = [type(value) if isinstance(value, Exception) else value for value in values]
    assert shown == [6, ZeroDivisionError, 3, 2, library.JobFailed, 1]


def test_large_argument_is_stored_once_and_large_result_reaches_dependents(
    client: library.Client, pool: library.Executor
) -> None:
    data = os.urandom(3 << 20)
    before = {file["digest"] for file in client.request("GET", "/v1/files")}
    stored = pool.put({"data": data})
    futures = [pool.submit(lambda data, n: data[n], data, n) for n in range(2)]
    values = pool.map(lambda stored, n: stored["data"][n], [stored] * 2, range(2), chunksize=2, timeout=TIMEOUT_S)
    assert [future.result(TIMEOUT_S) for future in futures] == list(values) == list(data[:2])
    new = [file["size_bytes"] for file in client.request("GET", "/v1/files") if file["digest"] not in before]
    assert len(data) < sum(new) < 2 * len(data)
    doubled = pool.submit(lambda data: data * 2, data)
    assert (pool.submit(len, doubled).result(TIMEOUT_S), doubled.result(TIMEOUT_S)) == (2 * len(data), data * 2)


def test_own_modules_are_sent_with_their_imports(client: library.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("project/own_package").mkdir(parents=True)
    Path("project/own_package/__init__.py").write_text("def read():\n    import own_data\n    return own_data.VALUE\n")
    Path("project/own_data.py").write_text("VALUE = 7\n")
    monkeypatch.syspath_prepend("project")
    with library.Executor(client, cpu=0.1, hold=True) as pool:
        future = pool.submit(importlib.import_module("own_package").read)
        Path("project").rename("elsewhere")
        future.job.release()
        assert future.result(TIMEOUT_S) == 7


def test_output_survives_a_kill_and_threads_follow_the_request(pool: library.Executor) -> None:
    def die() -> None:
        print(os.environ["OMP_NUM_THREADS"], end="")
        os.kill(os.getpid(), 9)

    future = pool.submit(die)
    assert isinstance(future.exception(TIMEOUT_S), library.JobFailed)
    assert future.job.logs(stream="stdout") == "1"


@pytest.mark.parametrize("opening", ["with fofoca.Executor(cpu=0.1) as pool:", "if pool := fofoca.Executor(cpu=0.1):"])
def test_one_interrupt_cancels_running_and_waiting_calls(client: library.Client, opening: str) -> None:
    script = f"import fofoca, time\n{opening}\n calls = [pool.submit(time.sleep, 999) for _ in range(30)]\n"
    script += " print(calls[0].job.id)\n raise KeyboardInterrupt"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=TIMEOUT_S, check=False)
    assert client.job(int(done.stdout)).wait(TIMEOUT_S).state == "cancelled"
    eventually("no call is left", lambda: not client.jobs(name="sleep", state="pending,running"))


def test_pip_builds_once_with_the_clients_versions_from_the_operators_index(
    client: library.Client, fofoca: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def versions() -> list[str]:
        return [importlib.import_module(name).__version__ for name in ("demo_app", "demo_core")]

    for name, version, needs in (("demo_app", "1", "demo_core"), ("demo_core", "1", ""), ("demo_core", "2", "")):
        publish_wheel(tmp_path / "index", name, version, needs)
    fofoca.ok("settings", "set", "policy/default", f"python_index={(tmp_path / 'index').as_uri()}")
    with monkeypatch.context() as patch:
        for wheel in tmp_path.glob("index/*/*-1-*.whl"):
            patch.syspath_prepend(wheel)
        pools = [library.Executor(client, cpu=0.1, pip=["demo-app"]) for _ in range(2)]
    assert [pool.submit(versions).result(TIMEOUT_S) for pool in pools] == [["1", "1"]] * 2
    assert len([job for job in client.jobs() if job.name.startswith("pip-")]) == 1
    (local,) = tmp_path.glob("index/*/demo_app-1-*.whl")
    assert library.Executor(client, cpu=0.1, pip=[str(local)]).submit(versions).result(TIMEOUT_S) == ["1", "2"]
    with pytest.raises(library.JobFailed, match=r"cannot install the packages: .*demo-missing"):
        library.Executor(client, cpu=0.1, pip=["demo-missing"]).submit(abs, 1)
    Path("requirements.txt").write_text("demo-app  # unpinned\n")
    options = (
        "--cpu",
        "0.1",
        "--pip",
        "requirements.txt",
        "--env",
        f"PATH={Path(sys.executable).parent}:/usr/bin:/bin",
    )
    script = "import demo_core, os; print(demo_core.__version__, os.environ['demo_core'])"
    submitted = fofoca.ok("submit", *options, "--", "python3", "-c", script)
    assert "demo-core==2" in submitted.err
    job = client.job(int(submitted.out))
    assert (job.wait(TIMEOUT_S).state, job.logs()) == ("succeeded", "2 activated\n")


def test_index_of_the_user_takes_precedence(client: library.Client, fofoca: CommandLine, tmp_path: Path) -> None:
    def imported(pip, **options):
        pool = library.Executor(client, cpu=0.1, pip=pip, **options)
        return pool.submit(lambda: __import__("private").__version__).result(TIMEOUT_S)

    publish_wheel(tmp_path / "operator", "private", "9", "")
    publish_wheel(tmp_path / "user", "private", "1", "")
    fofoca.ok("settings", "set", "policy/default", f"python_index={(tmp_path / 'operator').as_uri()}")
    own = (tmp_path / "user").as_uri()
    assert imported([f"--index-url {own}", "private"]) == "1"
    assert imported(["private"], env={"PIP_INDEX_URL": own}) == "1"
    assert imported([f"--extra-index-url {own}", "private>1"]) == "9"
    pool = library.Executor(client, cpu=0.1, pip=[f"--index-url {own}", "private"])
    copies = pool.map(lambda name: os.path.realpath(__import__(name).__file__), ["private"] * 3, chunksize=1)
    assert len(set(copies)) <= len(client.nodes())


def test_initializer_keeps_its_state_unless_the_client_changes_it(client: library.Client) -> None:
    source = """
import argparse, functools
ARGS, MODEL, CACHE = argparse.Namespace(limit=1), None, {}
class State: model = None
@functools.cache
def triangle(n): return n and n + triangle(n - 1)
def setup():
    global MODEL
    MODEL = CACHE["a"] = State.model = ARGS.limit
def state(): return triangle(ARGS.limit), MODEL, CACHE, State.model
"""
    exec(source, script := {"__name__": "__main__"})
    with library.Executor(client, cpu=0.1, initializer=script["setup"]) as pool:
        assert pool.submit(script["state"]).result(TIMEOUT_S) == (1, 1, {"a": 1}, 1)
        script["ARGS"].limit = 2
        assert pool.submit(script["state"]).result(TIMEOUT_S) == (3, 1, {"a": 1}, 1)
        script["CACHE"]["b"] = 0
        assert pool.submit(script["state"]).result(TIMEOUT_S) == (3, 2, {"a": 2, "b": 0}, 2)


@pytest.mark.parametrize("before", [None, "a"])
def test_variable_that_the_initializer_assigns_belongs_to_the_process(client: library.Client, before) -> None:
    source = "def setup(value):\n global path\n path = value\ndef state(): return path"
    exec(source, script := {"__name__": "__main__", "path": before})
    with library.Executor(client, cpu=0.1, initializer=script["setup"], initargs=["a"]) as pool:
        assert pool.submit(script["state"]).result(TIMEOUT_S) == "a"
        script["path"] = "b"
        assert pool.submit(script["state"]).result(TIMEOUT_S) == "a"


def test_warning_filter_of_a_package_that_tasks_lack_is_harmless(client: library.Client, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "notebook_only", module := type(sys)("notebook_only"))
    exec("class Provisional(Warning): pass", vars(module))
    with library.Executor(client, cpu=0.1) as pool:
        assert pool.submit(issubclass, module.Provisional, Warning).result(TIMEOUT_S)
        assert pool.submit(str, pickle.UnpicklingError).result(TIMEOUT_S) == str(pickle.UnpicklingError)


def test_result_does_not_give_its_class_outdated_globals(client: library.Client) -> None:
    exec("LIMIT = 1\nclass Model:\n def limit(self): return LIMIT", script := {"__name__": "__main__"})
    with library.Executor(client, cpu=0.1) as pool:
        made = pool.submit(script["Model"])
        stored = pool.put(script["Model"]())
        assert type(made.result(TIMEOUT_S)) is script["Model"]
        script["LIMIT"] = 9
        assert script["Model"]().limit() == 9
        limits = pool.submit(lambda *models: [model.limit() for model in models], script["Model"](), made, stored)
        assert limits.result(TIMEOUT_S) == [9, 9, 9]
        assert pool.submit(lambda model: model.limit(), stored).result(TIMEOUT_S) == 1


@pytest.mark.parametrize("keep_warm", [None, "1m"])
def test_calls_have_the_module_variables_of_their_submission(client, tmp_path, monkeypatch, keep_warm) -> None:
    (tmp_path / "tuned.py").write_text("LIMIT = 0\ndef limit(*_): return LIMIT")
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("tuned", None)
    tuned = importlib.import_module("tuned")
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm=keep_warm) as pool:
        futures = [pool.submit(tuned.limit) for tuned.LIMIT in (0, 1, 2, 0, 3, 4)]
        assert [future.result(TIMEOUT_S) for future in futures] == [0, 1, 2, 0, 3, 4]
        assert list(pool.map(tuned.limit, "ab", timeout=TIMEOUT_S)) == [4, 4]


@pytest.mark.parametrize("keep_warm", [None, "1m"])
def test_calls_do_not_silently_repeat_random_numbers(client: library.Client, keep_warm) -> None:
    def draws(function, *iterables, executor=None):
        return list((executor or pool).map(function, *iterables, chunksize=2, timeout=TIMEOUT_S))

    shared, single = random.Random(0), random.Random(1)
    expected = [random.Random(seed).random() for seed in range(2)]
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm=keep_warm) as pool:
        with pytest.raises(library.UnsafeCall, match="repeat random numbers"):
            draws(lambda _: shared.random(), range(2))
        with pytest.raises(library.UnsafeCall, match="repeat random numbers"):
            draws(random.Random.random, [random.Random()] * 2)
        assert draws(lambda seed: shared.seed(seed) or shared.random(), range(2)) == expected
        assert draws(random.Random.random, map(random.Random, range(2))) == expected
        first, second = pool.submit(single.random), pool.submit(single.random)
        assert (first.result(TIMEOUT_S), type(second.exception(TIMEOUT_S))) == (expected[1], library.UnsafeCall)
        accepting = pool.with_options(accept_risks=["repeated-random-numbers"])
        assert accepting.submit(single.random).result(TIMEOUT_S) == expected[1]


def test_initializer_must_seed_the_generator_that_it_shares_with_the_calls(client: library.Client) -> None:
    source = (
        "import random\nrng = random.Random(0)\ndef draw(): return rng.random()\ndef setup(seeds): seeds and rng.seed()"
    )
    exec(source, script := {"__name__": "__main__"})
    with library.Executor(client, cpu=0.1, initializer=script["setup"], initargs=[True]) as pool:
        seeded, unseeded = pool.submit(script["draw"]), pool.with_options(initargs=[False]).submit(script["draw"])
    assert seeded.result() != random.Random(0).random()
    assert isinstance(unseeded.exception(), library.UnsafeCall)


def test_initializer_can_be_a_method_of_a_global_object(client: library.Client, monkeypatch) -> None:
    source = "class Model:\n weight = 0\n def load(self): self.weight = 42\ndef use(): return model.weight"
    monkeypatch.setitem(sys.modules, "__main__", main := type(sys)("__main__"))
    exec(f"{source}\nmodel = Model()", vars(main))
    with library.Executor(client, cpu=0.1, initializer=main.model.load) as pool:
        assert pool.submit(main.use).result(TIMEOUT_S) == 42


def test_partial_map_is_refused(pool: library.Executor) -> None:
    results = pool.map(abs, range(2), buffersize=1)
    assert list(results) == [0, 1]
    with pytest.raises(library.UnsafeCall, match="only one part"):
        pool.attach_map(results.job)
    assert list(pool.with_options(accept_risks="partial-map").attach_map(results.job)) == [1]
    with pytest.raises(library.InvalidArgument, match="partial-map"):
        pool.with_options(accept_risks=["partial"])


@pytest.mark.parametrize("keep_warm", [None, "1m"])
def test_call_runs_the_loaded_module_and_reports_its_events(client, tmp_path, monkeypatch, capsys, keep_warm) -> None:
    template = "import warnings\ndef run():\n print('text')\n warnings.warn('late', FutureWarning)\n return %d"
    source = tmp_path / f"edited_{keep_warm}.py"
    source.write_text(template % 1)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module(source.stem)

    def call():
        with pytest.warns(FutureWarning, match="late"):
            return pool.submit(module.run).result(TIMEOUT_S)

    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm=keep_warm) as pool:
        assert call() == 1
        source.write_text(template % 22)
        assert call() == 1
        importlib.reload(module)
        assert call() == 22
    assert capsys.readouterr().err == "text\n" * 3


def test_subclass_on_a_warm_worker_follows_its_reloaded_base(client, tmp_path, monkeypatch) -> None:
    template = "import functools\nclass Base:\n def value(self): return {0}\n@functools.cache\ndef cached(): return {0}"
    source = tmp_path / "edited_base.py"
    source.write_text(template.format(1))
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module(source.stem)
    cached = module.cached

    class Derived(module.Base):
        pass

    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m") as pool:
        assert pool.submit(lambda: Derived().value()).result(TIMEOUT_S) == 1
        source.write_text(template.format(22))
        Derived.__bases__ = (importlib.reload(module).Base,)  # IPython's autoreload also keeps the subclass.
        assert pool.submit(lambda: (Derived().value(), cached())).result(TIMEOUT_S) == (22, 1)


def test_warning_of_a_background_submission_points_to_the_call(client: library.Client) -> None:
    with pytest.warns(library.ClusterWarning, match="cpu|cores") as caught:
        library.Executor(client, cpu=999).submit(abs, 1).job.cancel()
    assert caught[0].filename == __file__


def test_dropped_values_and_executors_release_their_resources(client: library.Client) -> None:
    pool = library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1h")
    failed = pool.submit(divmod, 1, 0)
    assert failed.exception(TIMEOUT_S)
    files = client.request("GET", "/v1/files")
    handle = pool.put(bytes(1 << 20))
    used = pool.submit(len, handle)
    assert used.result(TIMEOUT_S) == 1 << 20
    assert len(client.request("GET", "/v1/files")) == len(files)
    assert pool.submit(os.listdir, ".fofoca/objects").result(TIMEOUT_S)
    assert library.Executor(client, cpu=0.1).submit(len, pool.put("durable")).result(TIMEOUT_S) == 7
    del handle
    assert not pool.submit(os.listdir, ".fofoca/objects").result(TIMEOUT_S)
    assert pool.submit(len, library.Executor(client).put(bytes(1 << 20))).result(TIMEOUT_S) == 1 << 20
    del pool
    assert used.job.wait(TIMEOUT_S).state == "succeeded"


def test_state_that_a_warm_call_resets_causes_a_warning(client: library.Client) -> None:
    exec("model = None\ndef use():\n global model\n model = model or 1", script := {"__name__": "__main__"})
    with library.Executor(client, cpu=0.1, keep_warm="1m") as pool, pytest.warns(library.ClusterWarning, match="model"):
        pool.submit(script["use"]).cancel()


def test_joblib_obeys_n_jobs_and_releases_its_workers(client: library.Client) -> None:
    import joblib

    import fofoca.joblib  # noqa: F401

    with joblib.parallel_config(backend="fofoca", cpu=0.1, keep_warm="1h", name="search"):
        joblib.Parallel(n_jobs=2)(joblib.delayed(time.sleep)(0.1) for _ in range(8))
    assert len(client.jobs(name="search")) == 2
    eventually("the workers exit", lambda: not client.jobs(name="search", state="pending,running"))


def test_retry_resumes_from_the_latest_artifacts(client: library.Client) -> None:
    command = (
        "test $FOFOCA_ATTEMPT = 2 && rm log && exit 1; echo $FOFOCA_ATTEMPT >> log; cat log; test $(wc -l < log) = 2"
    )
    job = client.submit(command, cpu=0.1, artifacts=["log"], retries=2, resume=True, restart_backoff="10ms")
    assert (job.wait(TIMEOUT_S).state, job.logs()) == ("succeeded", "1\n3\n")


def test_command_job_cannot_be_attached(client: library.Client, pool: library.Executor) -> None:
    with pytest.raises(library.InvalidArgument, match="not a Python function"):
        pool.attach(client.submit("true", cpu=0.1))


def test_transfers_report_progress_and_incomplete_download_fails(client: library.Client) -> None:
    reports: list[tuple[str, int, int]] = []
    watched = library.Client(progress=lambda *report: reports.append(report))
    Path("data").write_text("progress")
    job = watched.submit("false", cpu=0.1, upload=["data"], artifacts=["data"])
    job.wait(TIMEOUT_S)
    with pytest.raises(library.IncompleteResults, match="1 failed"):
        job.download("out")
    with pytest.warns(library.ClusterWarning, match="1 failed") as caught:
        library.Client(accept_risks="missing-results").job(job.id).download("out")
    assert caught[0].filename == __file__
    assert {name for name, count, total in reports if count == total > 0} == {"data", str(job.id)}


def test_python_version_mismatch_is_reported(client: library.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload, "PYTHON_VERSION", "3.99")
    with library.Executor(client, python=sys.executable, cpu=0.1) as pool:
        error = pool.submit(abs, 1).exception(TIMEOUT_S)
    assert isinstance(error, library.PythonMismatch)
    assert "The client uses Python 3.99" in str(error)


def test_executor_serves_asyncio_and_joblib(pool: library.Executor) -> None:
    import joblib

    import fofoca.joblib  # noqa: F401

    async def power() -> int:
        return await asyncio.get_running_loop().run_in_executor(pool, pow, 2, 3)

    assert asyncio.run(power()) == 8
    with joblib.parallel_config(backend="fofoca", cpu=0.25):
        assert joblib.Parallel()(joblib.delayed(abs)(-n) for n in range(3)) == [0, 1, 2]
    assert joblib.Parallel(backend="fofoca", cpu=0.25, env={"WORD": "set"})([joblib.delayed(os.getenv)("WORD")]) == [
        "set"
    ]


def test_map_with_buffersize_reads_an_infinite_iterable_lazily(pool: library.Executor) -> None:
    numbers = itertools.count()
    values = pool.map(abs, numbers, chunksize=2, buffersize=1)
    assert list(itertools.islice(values, 3)) == [0, 1, 2]
    values.close()
    assert (list(values), next(numbers)) == ([], 4)
    assert list(pool.map(abs, [-1], buffersize=1)) == [1]


def test_login_stores_private_token(client: library.Client, fofoca: CommandLine, tmp_path: Path) -> None:
    url = "unix://" + client._operations.cluster.addresses[0].socket_path
    token = fofoca.ok("token", "create", "ana").out
    laptop = CommandLine("nolab", {"XDG_CONFIG_HOME": str(tmp_path), "FOFOCA_LAB_NODE": "n1"})  # no lab in sight
    file = tmp_path / "fofoca" / "clusters.json"
    assert (laptop("login", url, stdin="fof1.wrong\n").code, file.exists()) == (2, False)
    assert laptop.ok("login", url, "--name", "work", stdin=token).out == "Logged in to work as ana (user).\n"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert laptop.ok("whoami", "--json").json["user"] == "ana"
    laptop.ok("logout")
    assert json.loads(file.read_text()) == {"current": "", "clusters": {}}
