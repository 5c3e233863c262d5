"""Files are held back as git ignores them, whether or not git is installed."""

import os
import random
import subprocess

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.pool.selection import FileSelection

needs_git = pytest.mark.extended  # `make test` has only the standard programs

FOLDERS = ["a", "b", "data", "a.log", "x y"]
FILES = ["c", "c.log", "K.LOG", "d1.csv", "d2.csv", "é.txt", "#e", "!f", "g ", "[h]", "datum"]
GLOBS = ["*", "**", "*.log", "d?.csv", "d[0-1].*", "d[!1]*", "*[[:digit:]]*", "dat*", "*a*", "c**", "[", "c\\"]
ESCAPED = ["\\#e", "\\!f", "g\\ ", "\\[h]"]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    return tmp_path / "home"


def write(folder, texts):
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode() if isinstance(text, str) else text)


def git(folder, *arguments):
    output = subprocess.run(["git", *arguments], cwd=folder, check=True, capture_output=True).stdout
    return set(os.fsdecode(output).split("\0")) - {""}


def select(folder):
    return set(FileSelection(folder, []).files)


def select_without_git(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "/nowhere")
        return select(folder)


def random_rules(generator):
    lines = []
    for _ in range(generator.randrange(6)):
        parents = generator.choices([*FOLDERS, "*", "**", "**"], k=generator.choice([0, 0, 0, 1, 1, 2]))
        pattern = "/".join([*parents, generator.choice(FOLDERS + FILES + GLOBS + GLOBS + ESCAPED)])
        lines.append(generator.choice(["", "", "", "/", "!", "!", "!/"]) + pattern + generator.choice([*"/ ", "", ""]))
    return generator.choice(["", "\ufeff"]) + generator.choice(["\n", "\r\n"]).join(lines)


def create_random_repository(root, home, generator):
    """Return the folder of a project in it."""
    folders = [root.joinpath(*generator.choices(FOLDERS, k=generator.randrange(4))) for _ in range(12)]
    for folder in folders:
        write(folder, dict.fromkeys(generator.sample(FILES, 4), ""))
    git(root, "init", "--quiet", "--template=")
    for folder in [root, *generator.sample(folders, 3), *(root / name for name in generator.sample(FOLDERS, 2))]:
        write(folder, {".gitignore": random_rules(generator)})
    write(root, {".git/info/exclude": random_rules(generator)})
    write(home, {".config/git/ignore": random_rules(generator), "my ignore": random_rules(generator)})
    settings = ['excludesFile = "~/my ignore" # mine', "ignoreCase = true", "editor = vi"]
    write(home, {".gitconfig": "[core]\n" + "".join(f"\t{line}\n" for line in generator.sample(settings, 2))})
    return generator.choice([root, root, *folders[:2]])


@needs_git
@pytest.mark.parametrize("seed", range(120))
def test_random_rules_select_what_git_lists(tmp_path, home, seed):
    generator = random.Random(seed)
    project = create_random_repository(tmp_path / "repository", home, generator)

    def listed():
        names = git(project, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
        return {name for name in names if not name.endswith(".gitignore") or not (project / name).read_bytes()}

    is_ignored = subprocess.run(["git", "check-ignore", "-q", project], cwd=tmp_path / "repository", check=False)
    if is_ignored.returncode != 0 or project == tmp_path / "repository":
        assert select(project) == select_without_git(project) == listed()

    files = sorted(path for path in project.rglob("*") if path.name in FILES)
    git(project, "--literal-pathspecs", "add", "--force", *generator.sample(files, min(3, len(files))))
    assert select(project) == listed()


@pytest.mark.parametrize("text", [b"notes.txt", b"\xef\xbb\xbfnotes.txt\r\n", b"# caf\xe9\nnotes.txt  \n[z-a]\n"])
def test_rules_apply_without_git_however_they_were_saved(tmp_path, text):
    write(tmp_path, {".gitignore": text, "notes.txt": "", "lib/notes.txt": "", "train.py": ""})
    assert select_without_git(tmp_path) == {"train.py"}


def test_rules_in_utf_16_are_refused(tmp_path):
    write(tmp_path, {".gitignore": "notes.txt\r\n".encode("utf-16")})
    with pytest.raises(ConfigurationError, match=r"\.gitignore is not UTF-8"):
        select_without_git(tmp_path)


def test_a_negated_folder_does_not_release_its_ignored_files(tmp_path):
    write(tmp_path, {".gitignore": "*.csv", "a/.gitignore": "!b/", "a/b/private.csv": "", "a/b/model.py": ""})
    assert select_without_git(tmp_path) == {"a/b/model.py"}


def test_rules_of_parents_apply_only_within_the_repository(tmp_path):
    write(tmp_path, {".gitignore": "*.py", "repository/.gitignore": "*.csv"})
    project = tmp_path / "repository" / "project"
    write(project, {"train.py": "", "a.csv": "", "b.txt": ""})
    assert select_without_git(project) == {"train.py", "a.csv", "b.txt"}
    write(tmp_path, {"repository/.git/HEAD": "", "repository/.git/info/exclude": "/project/b.txt"})
    assert select_without_git(project) == {"train.py"}


@pytest.mark.parametrize("rule", ["*", "scratch/"])
def test_a_project_in_an_ignored_folder_is_sent_under_the_other_rules(tmp_path, rule):
    write(tmp_path, {".git/HEAD": "", ".gitignore": f"*.csv\n{rule}"})
    project = tmp_path / "scratch" / "project"
    write(project, {".gitignore": "notes.txt", "notes.txt": "", "a.csv": "", "model.py": ""})
    assert select_without_git(project) == {"model.py"}


@needs_git
def test_a_worktree_has_the_excludes_of_its_repository(tmp_path):
    git(tmp_path, "init", "--quiet", "main")
    git(tmp_path / "main", "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--allow-empty", "-m", "a")
    git(tmp_path / "main", "worktree", "add", "../other")
    write(tmp_path, {"main/.git/info/exclude": "notes.txt", "other/notes.txt": "", "other/train.py": ""})
    assert select(tmp_path / "other") == select_without_git(tmp_path / "other") == {"train.py"}


@needs_git
def test_an_inner_repository_keeps_what_it_tracks_and_adds_its_rules(tmp_path):
    write(tmp_path, {".gitignore": "*.json", "lib/config.json": "", "lib/key.json": "", "lib/notes.txt": ""})
    git(tmp_path / "lib", "init", "--quiet")
    git(tmp_path / "lib", "add", "config.json")
    write(tmp_path, {"lib/.git/info/exclude": "notes.txt"})
    assert select(tmp_path) == {"lib/config.json"}
    assert select_without_git(tmp_path) == set()


@needs_git
def test_excludes_of_an_included_configuration_apply(tmp_path, home):
    write(home, {".gitconfig": "[include]\npath = more", "more": "[core]\nexcludesFile = ~/ignore", "ignore": "*.txt"})
    write(tmp_path / "project", {"notes.txt": "", "train.py": ""})
    assert select(tmp_path / "project") == {"train.py"}
