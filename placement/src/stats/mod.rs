//! Cluster statistics for the console: scraped metrics and the key heatmap.

pub mod heatmap;
pub mod scrape;
