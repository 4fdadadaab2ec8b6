"""`batchq completion`: prints the shell completion script."""

import click
from click.shell_completion import get_completion_class

from batchq.cli import COMPLETE
from batchq.cli.group import cli
from batchq.cli.output import write


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for SHELL. Add one of these lines to the shell's startup file:

    \b
    eval "$(batchq completion bash)"      in ~/.bashrc; zsh in ~/.zshrc
    batchq completion fish | source       in ~/.config/fish/config.fish
    """
    made = get_completion_class(shell)
    assert made is not None
    write(made(cli, {}, "batchq", COMPLETE).source())
