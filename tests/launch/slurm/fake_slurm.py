"""A mock of SLURM's commands: one script that prints what a test has configured, and logs its arguments."""

from dataclasses import dataclass
from pathlib import Path

SCRIPT = """#!/bin/bash
# Called as sbatch, squeue, …: logs its arguments, fails while FOLDER/NAME.fail has lines, else prints FOLDER/NAME.out.
folder={folder}
name=$(basename "$0")
case " $* " in *" --test-only "*) name=test-only ;; esac
printf '%s %s\\n' "$name" "$*" >> "$folder/calls"
env > "$folder/$name.env"
if [ -s "$folder/$name.fail" ]; then
    reason=$(head -n 1 "$folder/$name.fail")
    sed -i.old 1d "$folder/$name.fail"
    [ -z "$reason" ] || {{ echo "$reason" >&2; exit 1; }}
fi
if [ "$name" = sbatch ]; then
    number=$(($(cat "$folder/number") + 1))
    echo $number > "$folder/number"
    cp "${{@: -1}}" "$folder/$number.sh"
    echo "Submitted batch job $number"
elif [ -e "$folder/$name.out" ]; then
    cat "$folder/$name.out"
fi
"""
NAMES = ("sbatch", "srun", "squeue", "sacct", "scontrol", "scancel", "sacctmgr")


@dataclass(frozen=True)
class FakeSlurm:
    """The folder that holds the mock commands and their files."""

    folder: Path

    def install(self) -> None:
        (self.folder / "number").write_text("0")
        for name in NAMES:
            path = self.folder / name
            path.write_text(SCRIPT.format(folder=self.folder))
            path.chmod(0o755)

    def set_output(self, name: str, text: str) -> None:
        """Set the output of a command."""
        (self.folder / f"{name}.out").write_text(text)

    def fails(self, name: str, *reasons: str) -> None:
        """Make a command's next calls fail with these messages. An empty message lets that call succeed."""
        (self.folder / f"{name}.fail").write_text("".join(f"{reason}\n" for reason in reasons))

    def calls(self, name: str) -> list[str]:
        """Return the arguments of each call of a command."""
        path = self.folder / "calls"
        lines = path.read_text().splitlines() if path.exists() else []
        return [line.removeprefix(f"{name} ") for line in lines if line.startswith(f"{name} ")]

    def variables(self, name: str) -> dict[str, str]:
        """Return the SLURM environment variables of a command's latest call."""
        pairs = (line.partition("=")[::2] for line in (self.folder / f"{name}.env").read_text().splitlines())
        return {key: value for key, value in pairs if key.startswith(("SLURM", "SB", "SQ", "SA", "SC", "SRUN"))}

    def scripts(self) -> list[dict[str, str]]:
        """Return the options of every submitted batch script."""
        paths = sorted(self.folder.glob("*.sh"), key=lambda path: int(path.stem))
        return [_options(path.read_text()) for path in paths]


def _options(text: str) -> dict[str, str]:
    options = [line.removeprefix("#SBATCH --") for line in text.splitlines() if line.startswith("#SBATCH --")]
    return {key: value for key, _, value in (option.partition("=") for option in options)}
