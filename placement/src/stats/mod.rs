//! Cluster statistics for the console: scraped metrics, the key heatmap and slow requests.

pub mod heatmap;
pub mod scrape;
pub(crate) mod slow_requests;
