"""Hooks of MkDocs that make the repository's Markdown work as a site.

Pages link to files as they lie in the repository. README.md becomes the home page, and any other linked file outside
docs/ is added under files/. A source file, or a folder of them, becomes one page with the code. The short entries
of the API pages become their whole docstrings. GitHub's warnings become coloured boxes.
"""

import posixpath
import re
from collections.abc import Callable
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from option_tables import TABLE, site_table

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
LANGUAGES = {".py": "python", ".yaml": "yaml", ".yml": "yaml", ".toml": "toml", ".rs": "rust", "Dockerfile": "docker"}
CODE_OR_LINK = re.compile(r"^```.*?^```|`[^`]*`|\]\((?P<target>[^):#\s]+)(?=[)#])", re.M | re.S)
OPTIONS_FOR_TESTS = re.compile(r'^(```\w+.*?) (?:no-run="[^"]*"|install|background|output)$', re.M)
API_ENTRY = re.compile(r"^- \*\*(?P<name>streamfw\w*\.[\w.]+)\*\*.*\n(?P<members>(?:    - .*\n)*)", re.M)
WARNING = re.compile(r"^> \[!WARNING\]\n(?P<text>(?:>.*\n)+)", re.M)
# Signatures name these types, which an app need not import. Each gets an entry at the end of its page.
TYPES_IN_SIGNATURES = {
    "api.md": ["streamfw.vocabulary.lifespan.Lifespan", "streamfw.app.groups.Group"],
    "api-brokers.md": ["streamfw_sqlite.transaction.HandlerConnection"],
    "api-postgres.md": ["streamfw_postgres.store.lending.BlockingPool"],
    "api-rabbitmq.md": ["streamfw_rabbit.stream.stream.Start"],
    "api-databases.md": ["streamfw.orm.sqlalchemy.Maker"],
    "api-integrations.md": ["streamfw.integrations.sync_jobs.SyncJobs"],
    "api-operating.md": ["streamfw.observe.health.AppHealth", "streamfw.observe.snapshot.AppSnapshot"],
    "api-options.md": [
        "streamfw.message.HeaderValues",
        "streamfw.outcome.ErrorRule",
        "streamfw.vocabulary.declaration.PublishTarget",
    ],
    "api-subscribers.md": ["streamfw.vocabulary.cases.By"],
    "api-testing.md": ["streamfw.testing._observations.Who", "streamfw.testing._app_overrides.StateGiven"],
}
# The site has all public members of these classes. Of other classes it has those that the page lists.
WITH_ALL_MEMBERS = (
    "MessageBatch",
    "Publisher",
    "SyncPublisher",
    "Codec",
    "Tracer",
    "SyncApp",
    "Component",
    "PumpControl",
    "Evidence",
    "Isolator",
    "Administration",
    "DeadLetters",
    "Retrying",
    "Discarding",
    "Pausing",
    "MessageHistory",
    "Details",
    "NamesQueue",
    "Routed",
)
NOT_IN_SEARCH = "---\nsearch:\n  exclude: true\n---\n"
# These pages would come before the guides for everyday words, such as "retry".
UNSEARCHED_PAGES = (
    DOCS / "reference/api-extensions.md",
    DOCS / "contents.md",
    ROOT / "CHANGELOG.md",
)


def directive(entry: re.Match[str]) -> str:
    """Return the block for mkdocstrings that replaces an entry of an API page."""
    name = entry["name"].rpartition(".")[2]
    members = re.findall(r"^    - \*\*(\w+)", entry["members"], re.M)
    options = f"members: {members}" if members else ""
    if name in ("App", "Router", "TestApp"):
        options = "members: null, inherited_members: true"
    elif name in WITH_ALL_MEMBERS:
        options = "members: null"
    elif name == "RunningApp":
        options = "members: null, show_if_no_docstring: true"
    return f"::: {entry['name']}\n    options: {{{options}}}\n\n"


def api_page(name: str, text: str) -> str:
    """Return an API page as the site has it."""
    text = TABLE.sub(site_table, API_ENTRY.sub(directive, text))
    if name in TYPES_IN_SIGNATURES:
        text += "\n## Types in signatures\n\nThe import paths of these types may change.\n\n"
        for path in TYPES_IN_SIGNATURES[name]:
            text += f"::: {path}\n    options: {{members: null, show_root_full_path: false}}\n\n"
    return text


def box(warning: re.Match[str]) -> str:
    """Return one of GitHub's warnings as an admonition."""
    return "!!! warning\n" + re.sub(r"^> ?", "    ", warning["text"], flags=re.M)


def address(path: Path) -> str:
    """Return the place of a repository's file or folder in the site."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    if path == ROOT / "README.md":
        return "index.md"
    return f"files/{path.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def listing(path: Path) -> str:
    """Return a page with the code of a file, or of all source files in a folder."""
    parts = [f"{NOT_IN_SEARCH}# {path.relative_to(ROOT).as_posix()}"]
    for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
        language = LANGUAGES.get(file.suffix or file.name)
        if (language or file == path) and (code := file.read_text().strip()):
            parts.append(f"## `{file.relative_to(path.parent).as_posix()}`\n\n````{language or 'text'}\n{code}\n````")
    return "\n\n".join(parts)


def relinked(page: Path, found: Callable[[Path], None]) -> str:
    """Return a page with the site's addresses in its links. `found` is called with each target."""

    def replace(match: re.Match[str]) -> str:
        if match["target"] is None:
            return match[0]
        target = (page.parent / match["target"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            raise PluginError(f"{page.relative_to(ROOT)} links to {match['target']}, which is not in the repository")
        found(target)
        return f"]({posixpath.relpath(address(target), posixpath.dirname(address(page)) or '.')}"

    return OPTIONS_FOR_TESTS.sub(r"\1", CODE_OR_LINK.sub(replace, page.read_text()))


def on_config(config: MkDocsConfig) -> None:
    """Give headings the anchors that they have in the repository."""
    config.mdx_configs["toc"]["slugify"] = lambda text, _: re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pages = [ROOT / "README.md", *(DOCS / file.src_uri for file in files.documentation_pages())]

    def found(path: Path) -> None:
        if path not in pages and not path.is_relative_to(DOCS):
            pages.append(path)

    for path in pages:  # grows while links are found
        text = relinked(path, found) if path.suffix == ".md" else listing(path)
        if path.match("docs/reference/api*.md"):
            text = api_page(path.name, text)
        text = WARNING.sub(box, text)
        if path in UNSEARCHED_PAGES:
            text = NOT_IN_SEARCH + text
        if (file := files.get_file_from_path(address(path))) is None:
            files.append(File.generated(config, address(path), content=text))
        else:
            file.content_string = text
    return files
