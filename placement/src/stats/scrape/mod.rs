//! Recent cluster statistics for the console, aggregated from the metrics of all processes:
//! traffic, latency, the time spent in each write stage, and CPU and memory usage.
//!
//! [`scraper`](crate::server::scraper) scrapes the metrics while this member is the leader, and
//! [`exposition`] parses them. [`histogram`] and [`sample`] compute statistics from two consecutive
//! scrapes, and [`history`] keeps the recent samples. [`rollup`] keeps a day at lower resolutions.
//! [`certificates`] warns of those that expire soon.
//!
//! This does not replace a monitoring system; it gives the console data without one.

pub(crate) mod certificates;
pub(crate) mod exposition;
pub(crate) mod histogram;
pub(crate) mod history;
pub(crate) mod rollup;
pub(crate) mod sample;
