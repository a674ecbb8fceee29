//! Schedulers: each looks at the cluster and says what it would do about one concern. Pure.
//!
//! A scheduler only chooses; the [`Driver`] holds its choices against the limits, records what becomes of them, and hands
//! those that are taken to the leading member. To add one: implement [`Scheduler`] in a file of its own, add it to
//! [`all`] and its switch to [`Schedulers`](crate::fsm::settings::Schedulers).

mod balance;
mod balance_leaders;
mod capacity;
pub mod controller;
pub mod decision;
pub mod drain_progress;
pub mod dry_run;
mod evacuate;
mod hot;
pub mod interval;
mod merge;
pub mod precheck;
pub(crate) mod repair;
mod scatter;
mod selector;
mod split;
mod split_by_load;
pub mod store_load;

use holdfast_common::types::ids::{RangeId, StoreId};

pub use self::balance::Balance;
pub use self::balance_leaders::BalanceLeaders;
pub use self::controller::Driver;
pub use self::evacuate::Evacuate;
pub use self::hot::Hot;
pub use self::merge::MergeSmall;
pub use self::repair::Repair;
pub use self::scatter::scatter;
pub use self::split::SplitBySize;
pub use self::split_by_load::SplitByLoad;
use crate::cluster::view::View;
use crate::fsm::settings::Settings;
use crate::operator::Kind;

/// Most ideas that a scheduler has at a time, those that can be carried out and the others apart; the rest is found again at the next look.
pub const MAX_IDEAS: usize = 64;

/// Chooses changes for one concern.
pub trait Scheduler: Send + Sync {
    /// Its name, in decisions, in operators and in the settings.
    fn name(&self) -> &'static str;

    /// Whether the settings let it act.
    fn is_enabled(&self, settings: &Settings) -> bool;

    /// What it would do now, most urgent first, and then what it would do if it could, or if the range did not [rest](View::rests); of
    /// each at most [`MAX_IDEAS`]. Ranges with an operator under way are left alone. Where a choice counts for the next one, those that
    /// rest are left out, too.
    fn propose(&self, view: &View<'_>) -> Vec<Idea>;
}

/// What a scheduler thinks of a range.
#[derive(Clone, Debug, PartialEq)]
pub struct Idea {
    /// The range.
    pub range: RangeId,
    /// What to do; none when something should be done and nothing can be.
    pub change: Option<Kind>,
    /// Why, or why not.
    pub why: String,
    /// What the choice was made by: stores and their scores, the best first.
    pub scores: Vec<Score>,
}

impl Idea {
    /// Whether something can be done now.
    fn is_possible(&self, view: &View<'_>) -> bool {
        self.change.is_some() && !view.rests(self.range)
    }
}

/// The first ideas that can be carried out, and then the first that can't, at most `most` of each: what can't be done is told, and
/// keeps nothing else from being done.
fn first_of_each<T>(ideas: impl Iterator<Item = T>, most: usize, is_possible: impl Fn(&T) -> bool) -> Vec<T> {
    let (mut possible, mut stuck) = (Vec::new(), Vec::new());
    for idea in ideas {
        if is_possible(&idea) {
            possible.push(idea);
        } else if stuck.len() < most {
            stuck.push(idea);
        }
        if possible.len() == most {
            break;
        }
    }
    possible.append(&mut stuck);
    possible
}

/// How well a store suits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Score {
    /// The store.
    pub store: StoreId,
    /// The lower the better.
    pub score: f64,
}

/// Every scheduler, most urgent first.
pub fn all() -> Vec<Box<dyn Scheduler>> {
    vec![
        Box::new(Repair),
        Box::new(Evacuate),
        Box::new(SplitBySize),
        Box::new(SplitByLoad),
        Box::new(MergeSmall),
        Box::new(Hot),
        Box::new(Balance),
        Box::new(BalanceLeaders),
    ]
}

#[cfg(test)]
mod tests;
