//! Operating system statistics for the process, under the standard names of the Prometheus client
//! libraries.

use crate::declare_metrics;

declare_metrics! {
    /// Declared only for its [`DEFINITIONS`]. The `metrics_process` collector registers and records
    /// these series.
    pub struct ResourceMetrics {
        /// Total user and system CPU time.
        cpu: Counter = "process_cpu_seconds_total",

        /// Maximum number of open file descriptors.
        max_fds: Gauge = "process_max_fds",

        /// Number of open file descriptors.
        open_fds: Gauge = "process_open_fds",

        /// Resident memory size.
        resident_memory: Gauge = "process_resident_memory_bytes",

        /// Start time of the process, in seconds since the Unix epoch.
        start_time: Gauge = "process_start_time_seconds",

        /// Number of threads.
        threads: Gauge = "process_threads",

        /// Virtual memory size.
        virtual_memory: Gauge = "process_virtual_memory_bytes",

        /// Maximum virtual memory size.
        max_virtual_memory: Gauge = "process_virtual_memory_max_bytes",
    }
}
