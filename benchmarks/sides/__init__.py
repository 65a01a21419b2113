"""The programs that the scenario `fastest` compares. Each runs in a process of its own, in ``.cache/sides``.

A side is a module with ``consume(work)``, which runs until the process is killed. If its library has a format of its
own, it also has ``fill(work)``. A side imports neither the harness nor another library, because the cost of the garbage
collector depends on the size of the heap.
"""
