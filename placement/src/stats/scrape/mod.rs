//! Recent cluster statistics for the console, aggregated from router and store metrics: traffic,
//! latency and the time spent in each write stage.
//!
//! [`scraper`](crate::server::scraper) scrapes the metrics while this member is the leader, and
//! [`exposition`] parses them. [`histogram`] and [`sample`] compute statistics from two consecutive
//! scrapes, and [`history`] keeps enough samples to fill a chart. This does not replace a
//! monitoring system; it gives the console data without one.

pub(crate) mod exposition;
pub(crate) mod histogram;
pub(crate) mod history;
pub(crate) mod sample;
