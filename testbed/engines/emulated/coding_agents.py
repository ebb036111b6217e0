"""Runs the real Claude Code and Codex, with an empty home and environment. Their task is to write one file."""

import asyncio
import tempfile
from pathlib import Path

import script
from model import MODEL

PROGRAMS = {"claude": "claude_agent_sdk/_bundled/claude", "codex": "codex_cli_bin/bin/codex"}
TIMEOUT_S = 180


def invocation(name: str, url: str) -> tuple[list[str], dict[str, str]]:
    if name == "claude":
        env = {"ANTHROPIC_BASE_URL": url, "ANTHROPIC_API_KEY": "none", "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
        return ["--bare", "--tools", "Bash", "--allowedTools", "Bash", "--model", MODEL, "-p"], env
    settings = [
        f'model_providers.seam={{name="seam",base_url="{url}/v1",wire_api="responses"}}',
        *("model_provider=seam", f"model={MODEL}", "web_search=disabled", "check_for_update_on_startup=false"),
        *("analytics.enabled=false", "feedback.enabled=false", "features.plugins=false", "features.apps=false"),
    ]
    # Its sandbox needs namespaces that not every machine allows. The only command is that of script.py.
    flags = ["exec", "--skip-git-repo-check", "--sandbox", "danger-full-access"]
    return [*flags, *(f"--config={setting}" for setting in settings)], {}


async def flaw(installed: Path, name: str, url: str, tag: str) -> str | None:
    """What is wrong after the agent has run, if anything."""
    flags, env = invocation(name, url)
    program = str(installed / "coding-agents" / PROGRAMS[name])
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        agent = await asyncio.create_subprocess_exec(
            *("timeout", str(TIMEOUT_S), program, *flags, f"Go #{name} {tag}"),
            env={"HOME": home, "PATH": "/usr/bin:/bin", **env},
            cwd=home,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await agent.communicate()
        written = "".join(path.read_text() for path in Path(home).glob("a.py"))
    is_done = agent.returncode == 0 and written.strip() in map(script.source, script.WORDINGS)
    return None if is_done else f"exit status {agent.returncode}, file {written!r}, output {output[-600:]!r}"
