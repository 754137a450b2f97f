"""Tests of the parser that sbatch, srun and salloc share, and of the translation of #PBS and #BSUB lines."""

import pytest

from fofoca_cli.slurm.options.command_line import effective_options, parse_components
from fofoca_cli.slurm.options.foreign_directives import foreign_options
from fofoca_cli.slurm.options.grammar import feature_expression
from fofoca_cli.slurm.options.option_parser import OptionError, OptionTable
from fofoca_cli.slurm.options.sbatch_options import SALLOC, SBATCH, SRUN, from_environment


@pytest.mark.parametrize("table", [SBATCH, SRUN, SALLOC])
def test_later_components_inherit_options_but_not_sizes(table: OptionTable) -> None:
    typed = parse_components(table, ["-N2", "-t5", "-Ja", ":", "-n3", "-Jb", ":", "fit", "-N9"])
    components = effective_options(table, typed, from_variables={})
    assert [component.values for component in components] == [
        {"nodes": "2", "time": "5", "job-name": "a"},
        {"ntasks": "3", "time": "5", "job-name": "b"},
        {"time": "5", "job-name": "b"},
    ]
    assert components[0].words == ["fit", "-N9"]


def test_colon_ends_a_command_only_in_srun() -> None:
    arguments = ["mpirun", "a", ":", "-n2", "b"]
    assert [component.words for component in parse_components(SALLOC, arguments)] == [arguments]
    components = parse_components(SRUN, arguments, has_own_commands=True)
    assert [component.words for component in components] == [["mpirun", "a"], ["b"]]


def test_option_of_the_command_counts_in_any_component() -> None:
    first, _ = parse_components(SALLOC, ["-N1", ":", "--no-shell"])
    assert "no-shell" in first


def test_formatted_options_are_parsed_to_the_same_values() -> None:
    values = SRUN.parse(["-lK", "--no-requeue", "-o", "a b", "--exclusive", "-J", ":"]).values
    assert SRUN.parse(SRUN.format(values)).values == values


def test_list_of_label_values_keeps_its_commas() -> None:
    assert feature_expression("ib,rack in (a,b)") == "ib&rack in (a,b)"


@pytest.mark.parametrize(
    ("line", "equivalent", "ignored"),
    [
        ("#PBS -l nodes=2:ppn=4:gpus=1,mem=2gb", "-N2 -n8 --gpus-per-node=1 --mem=2gb", 0),
        ("#PBS -l select=2:ncpus=8:mpiprocs=4:mem=1gb", "-N2 -n8 -c2 --mem=1gb", 0),
        ("#PBS -qlong -m ae -r n -V -j oe # comment", "-plong --mail-type=FAIL,END --no-requeue", 0),
        ("#PBS -t 1-3 -v A=1 -W depend=afterok:7", "-a1-3 --export=ALL,A=1 -dafterok:7", 0),
        ("#PBS -l nodes=2,place=scatter -k oe -S /bin/sh", "-N2", 2),
        ("#PBS -t 1-2 -o out.$PBS_JOBID -e errors", "-a1-2 -oout.%j -eerrors-%a", 0),
        ("#PBS -o . -e login:/logs/${USER}/", "-o./%x.o%j -e/logs/%u/%x.e%j", 0),
        ("#PBS -j oe\n#PBS -e errors", "", 0),
        ("#PBS -l walltime=3600\necho ${PBS_NP:-1}", "-t3600", 1),
        ("#BSUB -o out.%I", "-oout.%a", 0),
        ("##PBS -N disabled", "", 0),
        ("#BSUB -W 1:30 -x -n 2,4 -M 2048 -oo out", "-t1:30:00 --exclusive -n4 --mem-per-cpu=2048K -oout", 0),
        ("#BSUB -N -sp 5", "", 2),
    ],
)
def test_foreign_directive_is_translated_or_reported(line: str, equivalent: str, ignored: int) -> None:
    options, warnings = foreign_options(f"#!/bin/sh\n{line}\n", {})
    assert options == SBATCH.parse(equivalent.split()).values
    assert len(warnings) == ignored


@pytest.mark.parametrize(
    "line",
    [
        "#PBS -l nodes=2:bigmem", "#PBS -l nodes=1:ppn=2+3:ppn=8", "#PBS -N 'open", "#PBS -o $OTHER",
        "#PBS -S /bin/csh", "#PBS -V\ncd $PBS_O_WORKDIR", "#PBS -t 1-4\n#BSUB -x", "#BSUB -nnodes 2",
        "#BSUB -R 'span[hosts=1]'", "#BSUB -J 'fit[1-3]'",
    ],
)  # fmt: skip
def test_foreign_directive_that_can_change_the_result_is_refused(line: str) -> None:
    with pytest.raises(OptionError, match="--ignore-pbs"):
        foreign_options(f"#!/bin/sh\n{line}\n", {})
    assert foreign_options(f"#!/bin/sh\n{line}\n", {"ignore-pbs": ""}) == ({}, [])


def test_memory_option_replaces_those_of_weaker_sources() -> None:
    typed, directives = [SBATCH.parse(["--mem-per-cpu=1G"])], [SBATCH.parse(["--mem=4G", "-n2"])]
    (component,) = effective_options(SBATCH, typed, {"mem-per-gpu": "2G"}, directives)
    assert component.values == {"ntasks": "2", "mem-per-cpu": "1G"}


@pytest.mark.parametrize("line", ["-N1 -n8 -B 2:4", "-N1 --sockets-per-node=1", "--cores-per-socket=4"])
def test_socket_options_that_imply_no_tasks_are_accepted(line: str) -> None:
    assert effective_options(SBATCH, [SBATCH.parse(line.split())], {})


def test_variable_cannot_set_a_refused_option() -> None:
    with pytest.raises(OptionError, match="SBATCH_CONTAINER sets --container"):
        from_environment("SBATCH", SBATCH, {"SBATCH_CONTAINER": "/bundle"})
    assert from_environment("SLURM", SRUN, {"SLURM_UID": "64030", "SLURM_CONTAINER": ""}) == {}
