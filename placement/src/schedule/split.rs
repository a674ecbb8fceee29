//! The `split` scheduler: splits ranges that are larger than `split_bytes`.

use holdfast_api::settings::Settings;

use super::{Proposal, Scheduler, limit_proposals};
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// The `split` scheduler.
#[derive(Clone, Copy, Debug)]
pub struct SplitBySize;

impl Scheduler for SplitBySize {
    fn name(&self) -> &'static str {
        "split"
    }

    fn is_enabled(&self, settings: &Settings) -> bool {
        settings.schedulers.split
    }

    fn propose(&self, view: &ClusterView<'_>) -> Vec<Proposal> {
        let limit = view.state.settings.split_bytes;
        let idle = view.idle_ranges();
        let with_leader = idle.filter(|range| view.leader(range.id).is_some());
        let sized = with_leader
            .filter_map(|range| Some((range, view.reports.leader_stats(range.id)?.size_bytes)));
        let mut oversized: Vec<_> = sized.filter(|(_, size)| *size > limit).collect();
        oversized.sort_by_key(|(range, size)| (std::cmp::Reverse(*size), range.id));
        let proposals = oversized.into_iter().map(|(range, size)| {
            let reason = format!("size of {size} bytes exceeds split_bytes ({limit})");
            Proposal::new(range, OperatorKind::Split { at: None }, reason, Vec::new())
        });
        limit_proposals(proposals, view)
    }
}
