"""Reads the table of jobs. The header of jobs.toml explains its fields."""

import re
import tomllib
from dataclasses import dataclass

from . import UsageError

TABLE_PATH = ".ci/jobs.toml"
TIERS = ("landing", "commit", "release")


@dataclass(frozen=True)
class Job:
    """A job, or an artifact, which has no tier."""

    name: str
    run: str
    budget: float
    tier: str | None = None
    needs: tuple[str, ...] = ()
    cpus: float = 1
    lock: str | None = None
    background: bool = False
    network: bool = False
    reads_pages: bool = False
    search: str | None = None

    @property
    def is_artifact(self):
        return self.tier is None

    @property
    def search_size(self):
        """Returns the number and the unit of the field `search`."""
        count, unit = self.search.split(" ", 1)
        return int(count), unit


def load_table(root):
    """Returns all artifacts and jobs by name, in the order of the table."""
    table = {}
    try:
        sections = tomllib.loads((root / TABLE_PATH).read_text())
        for section in ("artifact", *TIERS):
            for row in sections.pop(section, []):
                for job in expand(row, None if section == "artifact" else section):
                    if job.name in table:
                        raise ValueError(f"there are two jobs `{job.name}`")
                    if not all(name in table and table[name].is_artifact for name in job.needs):
                        raise ValueError(f"`{job.name}` needs something that is not an earlier artifact")
                    if job.search is not None and (job.is_artifact or not re.fullmatch(r"\d+ .+", job.search)):
                        raise ValueError(f"`search` of `{job.name}` needs a job, and a number followed by a unit")
                    table[job.name] = job
        if sections:
            raise ValueError(f"there is no tier `{next(iter(sections))}`")
    except (KeyError, TypeError, ValueError) as error:
        raise UsageError(f"{TABLE_PATH} is invalid: {error}") from error
    return table


def expand(row, tier):
    values = row.pop("each", [""])
    if isinstance(values, int):
        values = range(1, values + 1)
    for value in values:
        texts = {
            field: row[field].replace("{each}", str(value)).replace("{count}", str(len(values)))
            for field in ("name", "run")
        }
        yield Job(**row | texts | {"needs": tuple(row.get("needs", ()))}, tier=tier)


def with_artifacts(table, jobs):
    """Returns `jobs`, preceded by the artifacts that they need directly or indirectly."""
    needed = {name for job in jobs for name in job.needs}
    for job in reversed(table.values()):
        if job.name in needed:
            needed.update(job.needs)
    return [job for job in table.values() if job.name in needed and job not in jobs] + jobs
