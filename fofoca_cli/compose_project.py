"""Select the project of a `fofoca compose` command, and compare its file with the services that the cluster runs."""

import os
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import click
import msgspec

from fofoca.documents import ProjectAction, ServiceDocument
from fofoca.routes import API
from fofoca_cli.commands.service import DeployCommand, deploy
from fofoca_cli.commands.volume import caller
from fofoca_cli.compose.loading import normalize_name
from fofoca_cli.compose.outline import DEFAULT_FILES, Outline, find_files
from fofoca_cli.deployment import Deployment
from fofoca_cli.image_build import check_build, run_build
from fofoca_cli.operating import operate
from fofoca_cli.options.project import ENV_FILES, PROFILES, VARIABLE, checked_project, project_of_file
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import ApiProblem, UnknownImage
from node.base.plain_text import printable
from node.operations import projects
from scheduler.services.projects import PROJECT_LENGTH_MAX, qualified_name, truncate_with_hash

FILES = "compose_files"
PROJECT = "compose_project"


def project_options(*, short_file: bool = True) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds the options that select a project, which may precede or follow the subcommand."""
    file_flags = ["--file", "-f"] if short_file else ["--file"]
    file = click.option(
        *file_flags,
        FILES,
        multiple=True,
        metavar="FILE",
        type=click.Path(),
        expose_value=False,
        callback=_store_values,
        help="Compose file. Additional files override the first.  [default: compose.yaml]",
    )
    project = click.option(
        "--project-name",
        "--project",
        "-p",
        PROJECT,
        metavar="NAME",
        expose_value=False,
        callback=_store_project,
        help="Project name.  [default: the file's name key, or its directory]",
    )
    env_file = click.option(
        "--env-file",
        ENV_FILES,
        multiple=True,
        metavar="FILE",
        type=click.Path(),
        expose_value=False,
        callback=_store_values,
        help="File of variables for interpolation. Later files win.  [default: .env]",
    )
    profile = click.option(
        "--profile",
        PROFILES,
        multiple=True,
        metavar="NAME",
        expose_value=False,
        callback=_store_values,
        help="Also select the services of this profile.  [default: COMPOSE_PROFILES]",
    )
    return lambda command: file(project(env_file(profile(connect.connection_options(command)))))


def _store_values(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> None:
    context.meta[str(option.name)] = [*context.meta.get(str(option.name), ()), *values]


def _store_project(context: click.Context, _: click.Parameter, name: str | None) -> None:
    if name == "":
        raise CommandError("--project-name must not be empty. Check for an unset shell variable.")
    if name:
        context.meta[PROJECT] = checked_project(name)


@dataclass
class Project:
    """A project's file, if there is one, and its deployed services."""

    name: str
    outline: Outline | None

    @classmethod
    def selected(cls, *, needs_file: bool = False) -> Project:
        """Return the project that the command line selects.

        As in Compose, a project name without -f selects the deployed services, whatever the current directory holds.
        """
        meta = click.get_current_context().meta
        name = meta.get(PROJECT, "")
        paths = meta[FILES]
        if not paths and (needs_file or not name):
            paths = find_files()
        outline = Outline(paths, name) if paths else None
        if outline:
            name = outline.project
        else:
            name = name or checked_project(os.environ.get(VARIABLE, ""))
        if outline is None and (needs_file or not name):
            raise CommandError(
                f"No Compose file found in this directory or above it. Create {DEFAULT_FILES[0]}, or specify "
                f"{'--file FILE' if needs_file else '--file FILE or --project-name NAME'}."
            )
        return cls(truncate_with_hash(name, PROJECT_LENGTH_MAX), outline)

    @property
    def file(self) -> Outline:
        assert self.outline is not None, "the project was selected with `needs_file`"
        return self.outline

    @cached_property
    def deployed(self) -> dict[str, ServiceDocument]:
        """The caller's services in this project, by their short names."""
        services = connect.agents().list_services(owner=caller()).json()
        declared = self.outline.services if self.outline else ()
        short_names = {qualified_name(self.name, service): service for service in declared}
        prefix = qualified_name(self.name, "")
        return {
            short_names.get(service["name"]) or service["name"].removeprefix(prefix): service
            for service in services
            if service["project"] == self.name
        }

    def orphans(self) -> list[str]:
        """Return the deployed services that the file does not define."""
        if self.outline is None:
            return []
        return [service for service in self.deployed if service not in self.outline.services]

    def select(self, typed: Sequence[str]) -> list[str]:
        """Return the services that the user named, or else all services of the file or of the deployed project."""
        all_names = self.outline.services if self.outline else list(self.deployed)
        for name in typed:
            if normalize_name(name) in self.deployed:
                continue
            if self.outline is None:
                raise CommandError(
                    f"Project {self.name} has no service {name!r}. Run `fofoca compose -p {self.name} ps` to list them."
                )
            self.outline.require(name)
        return list(dict.fromkeys(map(normalize_name, typed))) or all_names

    def deployment(self, name: str, words: Iterable[str] = ()) -> Deployment:
        """Translate one service of the file. `words` are further options of `fofoca service deploy`."""
        assert isinstance(deploy, DeployCommand)
        files = [f"--file={path}" for path in self.file.paths]
        arguments = [name, *files, f"--project={self.file.project}", *words]
        return replace(deploy.read(arguments, click.get_current_context()), job_name=qualified_name(self.name, name))

    def build(
        self, names: Iterable[str], *, always: bool = False, plan: bool = False, cache: bool = True
    ) -> dict[str, str]:
        """Build the images of services that have `build`, by default only those that the cluster lacks.

        With `plan`, only check the builds, and return an existing image to plan each such service with.
        """
        images = {}
        for name in names:
            if image := self.file.built_image(name):
                images[name] = image
        builds = {
            image: self.file.build(name)
            for name, image in images.items()
            if always or self.file.always_builds(name) or not _has_image(image)
        }
        builders = {image: check_build(build) for image, build in builds.items()}
        for build in builds.values():
            if plan:
                print(printable(f"image {build.name}: build"))
            else:
                run_build(build._replace(use_cache=build.use_cache and cache))
        if not plan:
            return {}
        return {name: builders[image] for name, image in images.items() if image in builders}

    def full_name(self, name: str) -> str:
        if name in self.deployed:
            return str(self.deployed[name]["name"])
        return qualified_name(self.name, name)

    def control(self, action: ProjectAction, names: Iterable[str], **fields: Any) -> None:
        """Start, stop or remove the deployed services among `names`. `fields` are further fields of `Selection`."""
        depends_on = {}
        if self.outline:
            for service in self.outline.services:
                depends_on[self.full_name(service)] = [self.full_name(name) for name in self.file.dependencies(service)]
        selected = [self.full_name(name) for name in names if name in self.deployed]
        body = projects.Selection(selected, depends_on, **fields)
        operate(API.control_project(self.name, action, msgspec.to_builtins(body)))


def intended_project(context: click.Context) -> str:
    """Return the name of the project that a failed command was meant for, even if some of its files are unreadable."""
    name = context.meta.get(PROJECT, "")
    if not name:
        name = _project_of_readable_files(context)
    return truncate_with_hash(name, PROJECT_LENGTH_MAX)


def _project_of_readable_files(context: click.Context) -> str:
    paths = [path for path in context.meta.get(FILES, ()) if os.path.isfile(path)] or find_files()
    env_files = [path for path in context.meta.get(ENV_FILES, ()) if os.path.isfile(path)]
    for count in range(len(paths), 0, -1):
        for tried_env_files in (env_files, []):
            # A separate context leaves the command's own options unchanged.
            with click.Context(context.command) as trial, suppress(CommandError):
                trial.meta.update(context.meta)
                trial.meta[ENV_FILES] = tried_env_files
                return Outline(paths[:count], "").project
    first = paths[0] if paths else DEFAULT_FILES[0]
    return project_of_file(first, _declared_name(first), os.environ)


def _declared_name(path: str) -> str:
    """Return the top-level `name` of a file that may not be valid YAML, or "" if it has none or is unreadable."""
    with suppress(OSError), open(path, encoding="utf-8-sig", errors="replace") as file:
        for line in file:
            if match := re.match(r"""name: +["']?([\w.-]+)""", line):
                return match[1]
    return ""


def _has_image(image: str) -> bool:
    """Return whether a job could use an image, which may come from a registry."""
    try:
        connect.agents().submit_job({"image": image, "argv": ["true"]}, test_only=1)
    except ApiProblem as problem:  # The deployment reports any other problem.
        return problem.code != UnknownImage.error_code
    return True
