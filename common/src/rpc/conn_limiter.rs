//! So many at a time, and no more: one more takes the place of whoever has been there longest.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Who is there, by number in the order in which they came, and how each is told to leave.
#[derive(Default)]
struct Present {
    came: u64,
    told: BTreeMap<u64, CancellationToken>,
}

/// Places that are never all taken for long.
pub(crate) struct Places {
    most: usize,
    present: Arc<Mutex<Present>>,
}

/// Somebody's place, until it is dropped.
pub(crate) struct Place {
    number: u64,
    lost: CancellationToken,
    present: Arc<Mutex<Present>>,
}

impl Places {
    /// Room for `most`, which is not zero.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            most,
            present: Arc::default(),
        }
    }

    /// Gives a newcomer a place: the first one's, if all are taken.
    pub(crate) fn take(&self) -> Place {
        let lost = CancellationToken::new();
        let mut present = self.present.lock();
        let first = if present.told.len() >= self.most {
            present.told.pop_first()
        } else {
            None
        };
        present.came += 1;
        let number = present.came;
        present.told.insert(number, lost.clone());
        drop(present);
        if let Some((_, first)) = first {
            first.cancel();
        }
        Place {
            number,
            lost,
            present: self.present.clone(),
        }
    }
}

impl Place {
    /// Cancelled once it is somebody else's.
    pub(crate) fn lost(&self) -> &CancellationToken {
        &self.lost
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.present.lock().told.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_more_takes_the_place_of_whoever_came_first() {
        let places = Places::new(2);
        let (first, second) = (places.take(), places.take());
        let third = places.take();
        let lost = |place: &Place| place.lost().is_cancelled();
        assert_eq!([&first, &second, &third].map(lost), [true, false, false]);

        drop(second);
        let fourth = places.take();
        assert!(!lost(&third) && !lost(&fourth), "there was a place left");
    }
}
