"""Run `llama-c4 compare` in this process."""

from llama_c4.commands.main import main


def run_compare(capsys, *args, code=0):
    assert main(["compare", *map(str, args)]) == code
    captured = capsys.readouterr()
    return captured.err if code else captured.out
