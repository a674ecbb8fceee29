//! Entries that a leader's core hands to the transport itself.
//!
//! As a rule the stream of appends brings them: its task wakes up, and reads back from the log what the core has just written there. While the
//! stream has nothing else to do, small writes go this way instead. Whatever else there is, and all that goes wrong, is the stream's.
//!
//! The stream does not see these entries, so it does not tell of their commit. The next entries do, or a heartbeat, which a leader that sleeps
//! sends a second after its last write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::network::{DirectAnswer, DirectAppend, DirectRequest, RPCOption};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use super::failure::Failure;
use super::news::{News, Patience};
use super::peer::{PeerReplica, read_appended};
use super::pipeline::Line;
use super::spares::{Duty, Spares};
use crate::clock;
use crate::ids::ReplicaId;
use crate::net::{self, Caller};
use crate::prefetch::{self, Footprint};
use crate::proto::raft::Appended;
use crate::raft::types::{Entry, Payload, TypeConfig};

/// Bytes of commands from which on entries are left to the stream, which bounds what is under way.
const SMALL_BYTES: usize = 64 * 1024;

/// One leader's way to a follower.
pub(super) struct DirectLine {
    peer: Mutex<PeerReplica>,
    /// When the follower hears of commits with these entries.
    news: Mutex<News>,
    may_wait: Patience,
    standing: Arc<Standing>,
}

/// What is known here of the follower.
struct Standing {
    follower: ReplicaId,
    spares: Spares,
    /// An answer is late, and no call has ended since.
    is_late: AtomicBool,
    /// The memory that it takes to tell the core of an answer.
    footprint: Footprint<5>,
}

impl DirectLine {
    pub(super) fn new(peer: PeerReplica, follower: ReplicaId, may_wait: Patience, spares: Spares) -> Self {
        // It has no input to ask for commits.
        let news = News::new(may_wait, Duration::ZERO, RPCOption::new(Duration::ZERO));
        Self {
            peer: Mutex::new(peer),
            news: Mutex::new(news),
            may_wait,
            standing: Arc::new(Standing {
                follower,
                spares,
                is_late: AtomicBool::new(false),
                footprint: Footprint::default(),
            }),
        }
    }

    fn is_small_write(&self, entry: &Entry) -> bool {
        matches!(&entry.payload, Payload::Normal(command) if (self.may_wait)(command))
    }
}

impl DirectAppend<TypeConfig> for DirectLine {
    fn takes(&self, entries: &[Entry]) -> bool {
        let bytes = |entry: &Entry| match &entry.payload {
            Payload::Normal(command) => command.0.len(),
            _ => 0,
        };
        self.standing.takes()
            && entries.iter().all(|entry| self.is_small_write(entry))
            && entries.iter().map(bytes).sum::<usize>() < SMALL_BYTES
    }

    fn append(&self, request: DirectRequest<'_, TypeConfig>, answer: DirectAnswer<TypeConfig>) {
        let mut rpc = AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: request.prev_log_id,
            leader_commit: request.leader_commit,
            entries: request.entries.to_vec(),
        };
        let sent = clock::now();
        self.news.lock().ride(&mut rpc, sent);
        let call = Arc::new(DirectCall {
            answer: Mutex::new(Some(answer)),
            standing: self.standing.clone(),
        });
        let mut peer = self.peer.lock();
        if let Err(failure) = peer.append_for(rpc, sent, call) {
            drop(peer.failed(failure));
        }
    }
}

impl Standing {
    fn takes(&self) -> bool {
        prefetch::uses(self);
        !self.is_late.load(Ordering::Relaxed)
            && !self.spares.leaves_alone(self.follower)
            && self.spares.duty(self.follower) != Duty::Spare
    }

    fn note_late(&self) {
        self.is_late.store(true, Ordering::Relaxed);
        if self.spares.duty(self.follower) == Duty::Covered {
            self.spares.stand_in(self.follower, clock::now());
        }
    }

    /// A call is over. After one that has failed it is the stream that finds out when the follower serves again.
    fn note_end(&self, is_accepted: bool) {
        if self.is_late.swap(false, Ordering::Relaxed) && is_accepted {
            self.spares.serves(self.follower);
        }
    }
}

/// One append under way.
struct DirectCall {
    answer: Mutex<Option<DirectAnswer<TypeConfig>>>,
    standing: Arc<Standing>,
}

impl Caller for DirectCall {
    fn answered(&self, outcome: Result<Bytes, net::Error>) {
        self.standing.footprint.ask_for();
        let _run = self.standing.footprint.run();
        let answer = self.answer.lock().take();
        let appended = outcome.map_err(Failure::from).and_then(read_appended);
        let is_accepted = matches!(appended, Ok(Appended::Success));
        self.standing.note_end(is_accepted);
        // Let go of without a word, the answer has the stream find out what is wrong.
        if let Some(answer) = answer.filter(|_| is_accepted) {
            answer.accepted();
        }
    }

    fn late(&self) {
        self.standing.note_late();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{self, raft::Refusal};

    const NEEDED: ReplicaId = ReplicaId(2);
    const SPARE: ReplicaId = ReplicaId(3);

    /// A call to the follower that is needed, whose answer is late.
    fn late_call() -> DirectCall {
        let spares = Spares::default();
        spares.set(vec![SPARE]);
        let standing = Standing {
            follower: NEEDED,
            spares,
            is_late: AtomicBool::new(false),
            footprint: Footprint::default(),
        };
        assert!(standing.takes());
        let call = DirectCall {
            answer: Mutex::new(None),
            standing: Arc::new(standing),
        };
        call.late();
        call
    }

    fn spare_may_rest(call: &DirectCall) -> bool {
        let later = clock::now() + Duration::from_secs(1);
        call.standing.spares.rest(SPARE, later)
    }

    #[test]
    fn the_spare_stands_in_while_an_answer_is_late() {
        let call = late_call();
        assert!(!call.standing.takes() && !spare_may_rest(&call));
        call.answered(Ok(proto::encode(&Ok::<_, Refusal>(Appended::Success))));
        assert!(call.standing.takes() && spare_may_rest(&call));
    }

    #[test]
    fn an_answer_that_never_came_does_not_close_the_way_for_good() {
        let call = late_call();
        call.answered(Err(net::Error::DeadlineExceeded { sent: true }));
        assert!(call.standing.takes());
        assert!(!spare_may_rest(&call), "until the stream has seen it serve");
    }
}
