"""Operating system metrics of a process, shared as the last row of several dashboards."""

from presets import chart

PROCESS = (
    "Process",
    [
        chart(
            "CPU",
            "CPU usage, in cores.",
            "short",
            [("{{instance}}", "rate(process_cpu_seconds_total{@}[$__rate_interval])")],
        ),
        chart(
            "Memory",
            "Resident memory (RSS).",
            "bytes",
            [("{{instance}}", "process_resident_memory_bytes{@}")],
        ),
        chart(
            "File descriptors",
            "Open file descriptors as a fraction of the limit. Each connection and each open SST "
            "uses one.",
            "percentunit",
            [("{{instance}}", "process_open_fds{@} / process_max_fds{@}")],
        ),
    ],
)
