"""Runs the Python blocks of one page in one namespace, as `python -m asyncio` would.

Each line of the input is a block as a JSON string. The block's output ends with the first argument and an exit code.
"""

import ast
import asyncio
import json
import signal
import sys
import traceback

TICK_SECONDS = 0.5


def run(block, namespace, loop):
    # With an `await`, every block becomes a coroutine, whose frame tells the line that it has reached.
    source = block + "await __import__('asyncio').sleep(0)\n"
    coroutine = eval(compile(source, "<block>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), namespace)
    endless = [number for number, line in enumerate(block.splitlines(), 1) if "until Ctrl-C" in line]
    seen = [None]

    def interrupt_if_waiting(*_):
        seen.append(coroutine.cr_frame and coroutine.cr_frame.f_lineno)
        if seen[-1] == seen[-2] and seen[-1] in endless:
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise KeyboardInterrupt

    signal.signal(signal.SIGALRM, interrupt_if_waiting)
    signal.setitimer(signal.ITIMER_REAL, TICK_SECONDS if endless else 0, TICK_SECONDS)
    task = loop.create_task(coroutine)
    try:
        loop.run_until_complete(task)
    except KeyboardInterrupt:
        task.cancel()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


if __name__ == "__main__":
    namespace, loop = {"__name__": "__main__"}, asyncio.new_event_loop()
    for line in sys.stdin:
        try:
            run(json.loads(line), namespace, loop)
            print(f"{sys.argv[1]}0")
        except Exception:
            traceback.print_exc()
            print(f"{sys.argv[1]}1")
