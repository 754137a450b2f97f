"""Test the parsing and formatting of Slurm's syntax, as its man pages specify it."""

import random

import pytest

from fofoca_cli.slurm.options.directives import check_script, is_script, script_components
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.sbatch_options import SBATCH, SRUN, from_environment
from fofoca_cli.slurm.syntax import format_time, parse_memory, parse_time
from node.base.errors import InvalidValue
from node.base.notation.host_lists import compress_hosts, expand_hosts
from node.base.notation.task_ranges import element_number, format_ranges, parse_job
from scheduler.model.formatting import format_elapsed
from scheduler.model.job_id import make_job_id


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10", 600), ("10:30", 630), ("1:02:03", 3723), ("2-3", 183_600), ("2-3:4", 183_840), ("2-03:04:05", 183_845),
        ("0", 0), ("UNLIMITED", None), ("infinite", None),
    ],
)  # fmt: skip
def test_bare_number_is_minutes_and_days_precede_dash(text, seconds):
    assert parse_time(text) == seconds


@pytest.mark.parametrize("text", ["", "1h", "1:2:3:4", "-5", "1-", "x", "1.5", "٣"])
def test_invalid_time_is_rejected(text):
    with pytest.raises(InvalidValue, match="time"):
        parse_time(text)


def test_times_are_formatted_like_squeue_and_sacct():
    assert [format_time(duration_s) for duration_s in (3, 303, 3600, 183_845, None)] == [
        "0:03", "5:03", "1:00:00", "2-03:04:05", "UNLIMITED",
    ]  # fmt: skip
    assert [format_elapsed(duration_s) for duration_s in (3.9, 183_845)] == ["00:00:03", "2-03:04:05"]


def test_memory_defaults_to_megabytes():
    assert [parse_memory(text) for text in ("100", "100M", "2G", "64k", "1T", "2GB", "0")] == [
        100 << 20, 100 << 20, 2 << 30, 64 << 10, 1 << 40, 2 << 30, 0,
    ]  # fmt: skip
    with pytest.raises(InvalidValue):
        parse_memory("lots")


def test_host_lists_expand_and_compress():
    assert expand_hosts("n[1-3,7],login") == ["n1", "n2", "n3", "n7", "login"]
    assert expand_hosts("r[1-2]n[08-10]") == [f"r{rack}n{node}" for rack in (1, 2) for node in ("08", "09", "10")]
    assert compress_hosts(["n3", "n1", "n2", "n7", "login"]) == "login,n[1-3,7]"
    assert compress_hosts(["n1"]) == "n1"
    assert compress_hosts(["n09", "n10", "n08"]) == "n10,n[08-09]"
    assert compress_hosts([]) == ""


@pytest.mark.parametrize("text", ["n[1-3", "n[]", "n[3-1]", "n[1-999999999]", "n1]", "a b", "n[1-x]"])
def test_invalid_host_list_is_rejected(text):
    with pytest.raises(InvalidValue, match="nodelist"):
        expand_hosts(text)


def test_host_list_compression_round_trips():
    rng = random.Random(7)
    for _ in range(300):
        hosts = {f"{rng.choice('ab')}{rng.choice(('', '0'))}{rng.randrange(1, 30)}" for _ in range(rng.randrange(20))}
        assert set(expand_hosts(compress_hosts(hosts))) == hosts


def test_array_tasks_are_parsed_in_slurm_and_fofoca_syntax():
    assert parse_job("7") == (7, ())
    assert parse_job("7_3") == parse_job("7.3") == (7, ((3, 3),))
    assert parse_job("7_[0-3,5,9-10%2]") == (7, ((0, 3), (5, 5), (9, 10)))
    assert format_ranges(((1, 3), (5, 5))) == "1-3,5"
    for invalid in ("", "x", "7_", "7_[3", "7_[5-1]", "-7"):
        with pytest.raises(InvalidValue):
            parse_job(invalid)


def test_array_elements_have_unique_numbers():
    numbers = {element_number(job, index) for job in (3001, 4001) for index in (0, 1, 9_999_999)}
    assert len(numbers) == 6
    assert parse_job(str(element_number(3001, 42))) == (3001, ((42, 42),))
    assert parse_job(str(element_number(10**11 - 1, 7))) == (10**11 - 1, ((7, 7),))
    assert element_number(3001, 10**7) == element_number(3001, 2**31 - 1) == 3001
    assert element_number(10**11 - 1, 10**7 - 1) < 2**63
    for job in (make_job_id(1, 1000), make_job_id(69_000_000, 9999)):
        assert parse_job(str(element_number(job, 42))) == (job, ((42, 42),))
        assert element_number(10**11 - 1, 10**7 - 1) < element_number(job, 10**7 - 1) < 2**63


def test_options_are_parsed_like_getopt():
    parsed = SBATCH.parse(
        ["-n4", "-N", "2", "--mem=1G", "--time", "5", "-HQ", "--exclusive", "--part=x", "a.sh", "-n", "9"]
    )
    assert parsed.values == {
        "ntasks": "4", "nodes": "2", "mem": "1G", "time": "5", "hold": "", "quiet": "", "exclusive": "",
        "partition": "x",
    }  # fmt: skip
    assert parsed.words == ["a.sh", "-n", "9"]
    assert SRUN.parse(["--mpi=pmi2", "--", "-x"]).words == ["-x"]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--nonsense"], "unrecognized option '--nonsense'"),
        (["--mem"], "option '--mem' requires an argument"),
        (["--gpu=1"], "ambiguous"),
        (["--hold=1"], "doesn't allow an argument"),
        (["-@"], "invalid option -- '@'"),
    ],
)
def test_invalid_option_is_reported(words, said):
    with pytest.raises(OptionError, match=said):
        SBATCH.parse(words)


def test_directives_stop_at_first_command():
    script = (
        "#!/bin/bash -l\n\n#SBATCH --job-name='two words'\n#SBATCH -n 4   # four\n# no directive\n##SBATCH -N 9\n"
        "#SBATCHX -N 8\n#SBATCH\t--time=5\necho\n#SBATCH -N 7\n"
    )
    assert [component.values for component in script_components(script)] == [
        {"job-name": "two words", "ntasks": "4", "time": "5"}
    ]
    with pytest.raises(OptionError, match="line 2"):
        script_components("#!/bin/sh\n#SBATCH --comment='open\n")


def test_non_option_word_in_directives_is_reported():
    (only,) = script_components("#!/bin/sh\n#SBATCH -n 4\n")
    assert only.values == {"ntasks": "4"}
    with pytest.raises(OptionError, match="Invalid directive found in batch script: more"):
        script_components("#!/bin/sh\n#SBATCH -n 4 more\n#SBATCH -n 2\n")


def test_hetjob_directive_separates_components():
    components = script_components("#!/bin/sh\n#SBATCH -n 4 -J hetjob\n#SBATCH hetjob\n#SBATCH -N 2\n")
    assert [component.values for component in components] == [{"ntasks": "4", "job-name": "hetjob"}, {"nodes": "2"}]


def test_unrunnable_scripts_are_rejected_like_sbatch():
    invalid = {
        b"": "empty",
        b"echo\n": "#!",
        b"#!/bin/sh\r\n": "DOS",
        b"#!/bin/sh\recho\r": "Mac",
        b"#!/bin/sh\n\0": "NUL",
    }
    for content, expected_error in invalid.items():
        with pytest.raises(OptionError, match=expected_error):
            check_script(content)


@pytest.mark.parametrize(
    ("encoding", "said"),
    [
        ("utf-8-sig", "without a byte order mark"),
        ("utf-16", "Save it as UTF-8"),
        ("cp1252", "line 2 is not valid UTF-8"),
    ],
)
def test_scripts_in_other_encodings_are_recognized_and_reported(encoding, said):
    content = "#!/bin/sh\n# Größe\n".encode(encoding)
    assert is_script(content)
    with pytest.raises(OptionError, match=said):
        check_script(content)


def test_environment_variables_set_options():
    environment = {"SBATCH_PARTITION": "long", "SBATCH_TIMELIMIT": "9", "SBATCH_NOTHING": "", "PARTITION": "x"}
    assert from_environment("SBATCH", SBATCH, environment) == {"partition": "long", "time": "9"}


def test_directive_needs_no_space_after_sbatch() -> None:
    assert script_components("#!/bin/sh\n#SBATCH--mem=64G\n#SBATCH-n2\n")[0].values == {"mem": "64G", "ntasks": "2"}


def test_default_debug_level_of_a_parent_step_is_not_verbose() -> None:
    assert from_environment("SRUN", SBATCH, {"SRUN_DEBUG": "3"}) == {}
    assert "verbose" in from_environment("SRUN", SBATCH, {"SRUN_DEBUG": "4"})
