"""The screens in the pages show what the commands show."""

from tests.tools.screens import COMMANDS, FRONT_PAGE, FRONT_WIDTH, IMAGES, picture, plain, shown, stage, words


def test_screens_are_what_the_commands_show() -> None:
    with stage() as hosts:
        for name, command in COMMANDS.items():
            stored = words((IMAGES / f"{name}.svg").read_text("utf-8"))

            assert words(picture(name, command, shown(hosts, command))) == stored, (
                "run python -m tests.tools.screens"
            )
        readme = (IMAGES.parents[1] / "README.md").read_text("utf-8")
        assert f"```console\n{plain(FRONT_PAGE, shown(hosts, FRONT_PAGE, FRONT_WIDTH))}```" in readme
