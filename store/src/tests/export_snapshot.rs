//! Cuts of the whole key space. What a router does for them is done here.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::export_snapshot::{
    CutDecision, CutId, CutPage, CutScan, Held, Hold, LetGo, Refused, Take,
};
use holdfast_common::proto::kv::{Act, Action, Condition, Error, Mutation, Txn, WriteOutcome, WriteRequest};
use holdfast_common::proto::method;
use holdfast_common::proto::txn::{Holder, Left, LockKeys, Prepared, TxnId, TxnStep};
use holdfast_common::types::ids::{RangeId, SessionId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::merge::{halves, merge};
use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key, text};

/// What is held or was taken, and the addresses of the stores that have it.
struct Cut {
    id: CutId,
    parts: Vec<(Span, String)>,
}

impl Cut {
    fn is_whole(&self) -> bool {
        let mut spans = self.parts.iter().map(|(span, _)| span);
        let Some(first) = spans.next().cloned() else {
            return false;
        };
        let whole = spans.try_fold(first, |whole, next| whole.join(next));
        whole == Some(Span::everything())
    }

    /// The store that has a key.
    fn address(&self, name: &str) -> &str {
        let mut parts = self.parts.iter();
        let part = parts.find(|(span, _)| span.contains(name.as_bytes()));
        &part.unwrap().1
    }
}

impl Cluster {
    /// The answer of each store that runs, and its address.
    async fn ask_all<A: DeserializeOwned>(&self, method: u16, asked: &impl Serialize) -> Vec<(String, A)> {
        let answers = self.running().map(|(_, store)| async move {
            let address = store.rpc.to_string();
            let answer = self.call(&address, method, asked).await.unwrap();
            (address, answer)
        });
        join_all(answers).await
    }

    /// Holds back all writes: tries until there is no gap.
    async fn hold_all(&self) -> Cut {
        eventually("all ranges held", || async {
            let id = CutId(clock::random_id());
            let answers: Vec<(String, Result<Held, Refused>)> =
                self.ask_all(method::CUT_HOLD, &Hold { cut: id }).await;
            let mut parts = Vec::new();
            for (address, held) in answers {
                let spans = held.map_or(Vec::new(), |held| held.spans);
                parts.extend(spans.into_iter().map(|span| (span, address.clone())));
            }
            parts.sort_by(|one, other| one.0.start().cmp(other.0.start()));
            let cut = Cut { id, parts };
            if cut.is_whole() {
                return Some(cut);
            }
            self.let_all_go(&cut).await;
            None
        })
        .await
    }

    /// Whether every store could take its view.
    async fn take_all(&self, cut: &Cut) -> bool {
        let answers: Vec<(String, Result<(), Refused>)> =
            self.ask_all(method::CUT_TAKE, &Take { cut: cut.id }).await;
        answers.iter().all(|(_, taken)| taken.is_ok())
    }

    async fn let_all_go(&self, cut: &Cut) {
        let _: Vec<(String, ())> = self.ask_all(method::CUT_LET_GO, &LetGo { cut: cut.id }).await;
    }

    async fn cut(&self) -> Cut {
        eventually("a cut", || async {
            let cut = self.hold_all().await;
            if self.take_all(&cut).await {
                return Some(cut);
            }
            self.let_all_go(&cut).await;
            None
        })
        .await
    }

    /// All rows of a cut, and its locked keys; a row at a time.
    async fn read_cut(&self, cut: &Cut) -> (BTreeMap<String, String>, Vec<Holder>) {
        let (mut rows, mut locked) = (BTreeMap::new(), Vec::new());
        for (span, address) in &cut.parts {
            let mut next = Some(span.start().clone());
            while let Some(start) = next {
                let scan = CutScan {
                    cut: cut.id,
                    span: Span::new(start, span.end().clone()).unwrap(),
                    max_bytes: 0,
                };
                let page: Result<CutPage, Refused> =
                    self.call(address, method::CUT_SCAN, &scan).await.unwrap();
                let page = page.unwrap();
                for row in page.rows {
                    let before = rows.insert(row.key.to_string(), text(row.record));
                    assert_eq!(before, None, "{} twice", row.key);
                }
                locked.extend(page.locked);
                next = page.resume;
            }
        }
        (rows, locked)
    }

    /// What a transaction had left to do, by the range of its anchor.
    async fn left(&self, cut: &Cut, anchor: &str, txn: TxnId) -> Option<Left> {
        let asked = CutDecision {
            cut: cut.id,
            anchor: key(anchor),
            txn,
        };
        let address = cut.address(anchor);
        let left: Result<Option<Left>, Refused> =
            self.call(address, method::CUT_DECISION, &asked).await.unwrap();
        left.unwrap()
    }

    /// Locks keys of one range for a transaction, which may change those of `writes`.
    async fn lock_for(&self, txn: TxnId, anchor: &str, reads: &[&str], writes: &[&str]) {
        let keys = |names: &[&str]| names.iter().map(|name| key(name)).collect();
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn,
            anchor: key(anchor),
            conditions: Vec::new(),
            reads: keys(reads),
            writes: keys(writes),
        }));
        let (address, target) = self.target(&key(writes[0])).unwrap();
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..self.put(target, writes[0], "")
        };
        let locked: Result<WriteOutcome, Error> =
            self.call(&address, method::KV_WRITE, &request).await.unwrap();
        assert!(matches!(locked, Ok(WriteOutcome::Locked(_))), "{locked:?}");
    }
}

#[tokio::test]
async fn a_cut_has_everything_from_before_it_and_no_write_without_the_one_before_that() {
    let cluster = halves().await;
    cluster.lead(FIRST, 1).await;
    cluster.lead(RIGHT, 2).await;
    for name in ["a", "z"] {
        cluster.write(name, "0").await;
    }
    let (written, is_over) = (Cell::new(0), Cell::new(false));
    let writing = async {
        while !is_over.get() {
            let next = written.get() + 1;
            cluster.write("a", &next.to_string()).await;
            cluster.write("z", &next.to_string()).await;
            written.set(next);
        }
    };
    let cutting = async {
        for _ in 0..20 {
            let before = written.get();
            let cut = cluster.cut().await;
            let (rows, _) = cluster.read_cut(&cut).await;
            cluster.let_all_go(&cut).await;
            let [first, second] = ["a", "z"].map(|name| rows[name].parse::<u32>().unwrap());
            assert!(second >= before, "{second} was {before}");
            assert!(first == second || first == second + 1, "{first}, {second}");
        }
        is_over.set(true);
    };
    tokio::join!(writing, cutting);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_that_others_may_have_written_to_breaks_the_cut() {
    let cluster = halves().await;
    cluster.lead(FIRST, 1).await;
    let cut = cluster.hold_all().await;
    cluster.lead(FIRST, 2).await;
    assert!(!cluster.take_all(&cut).await, "it has another leader");
    cluster.let_all_go(&cut).await;

    let cut = cluster.hold_all().await;
    cluster.led_step(RIGHT, merge(2)).await;
    assert!(!cluster.take_all(&cut).await, "one took over the other");
    cluster.let_all_go(&cut).await;
    cluster.await_one_range().await;

    let cut = cluster.hold_all().await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    cluster.part(FIRST, target.bounds, "m", RangeId(3)).await;
    assert!(!cluster.take_all(&cut).await, "it was split");
    cluster.let_all_go(&cut).await;
    for name in ["a", "z"] {
        cluster.write(name, "again").await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn writes_wait_until_the_view_is_taken() {
    let cluster = Cluster::with_first_range(1).await;
    let replica = cluster.store(1).host.replica(FIRST).unwrap();
    // Again where the machine has stood still for longer than a hold lasts.
    loop {
        cluster.write("a", "old").await;
        let cut = cluster.hold_all().await;
        let before = replica.shared.get().applied;
        let taking = async {
            eventually("a write that waits, or does not", || async {
                let waits = replica.waiting_writes() == 1;
                (waits || replica.shared.get().applied != before).then_some(())
            })
            .await;
            cluster.take_all(&cut).await
        };
        let (_, is_taken) = tokio::join!(cluster.write("a", "new"), taking);
        if is_taken {
            let (rows, _) = cluster.read_cut(&cut).await;
            assert_eq!(rows["a"], "old");
            break;
        }
    }
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_hold_that_nobody_takes_lets_writes_go_on() {
    let cluster = Cluster::with_first_range(1).await;
    let cut = cluster.hold_all().await;
    cluster.write("a", "1").await;
    assert!(!cluster.take_all(&cut).await, "it has ended by itself");
    let cut = cluster.hold_all().await;
    cluster.let_all_go(&cut).await;
    cluster.write("a", "2").await;
    assert!(!cluster.take_all(&cut).await, "it was let go");
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_transaction_that_is_half_finished_can_be_told_from_the_cut() {
    let cluster = halves().await;
    cluster.write("y", "read").await;
    let txn = |router| TxnId {
        begun: Revision(1),
        router,
    };
    let (committed, open) = (txn(1), txn(2));
    cluster.lock_for(committed, "a", &["y"], &["x", "z"]).await;
    cluster.lock_for(open, "b", &[], &["w"]).await;
    let put = Act::Put {
        value: "new".into(),
        ttl_ms: 0,
    };
    let acts = [
        ("a", put.clone()),
        ("x", put),
        ("y", Act::Get),
        ("z", Act::Delete),
    ];
    let changes = Txn {
        conditions: Vec::new(),
        then: acts.map(|(name, act)| Action { key: key(name), act }).to_vec(),
        otherwise: Vec::new(),
    };
    let left = changes.left(&key("x"), true);
    let (address, target) = cluster.target(&key("a")).unwrap();
    let commit = WriteRequest {
        condition: Condition::Prepared(Box::new(Prepared {
            txn: committed,
            from: key("x"),
            held: true,
        })),
        mutation: Mutation::Txn(Box::new(changes)),
        ..cluster.put(target, "a", "")
    };
    cluster.try_write(&address, &commit).await.unwrap();

    let cut = cluster.cut().await;
    let (address, target) = cluster.target(&key("x")).unwrap();
    let finish = WriteRequest {
        condition: Condition::Locked(committed),
        ..cluster.put(target, "x", "new")
    };
    cluster.try_write(&address, &finish).await.unwrap();
    cluster.write("a", "later").await;

    let (rows, locked) = cluster.read_cut(&cut).await;
    let rows: Vec<_> = rows.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    assert_eq!(rows, [("a", "new"), ("y", "read"), ("z", "right")]);
    let holder = |name, txn, anchor| Holder {
        key: key(name),
        txn,
        anchor: key(anchor),
    };
    let holders = [
        holder("w", open, "b"),
        holder("x", committed, "a"),
        holder("z", committed, "a"),
    ];
    assert_eq!(locked, holders);
    let actions = cluster.left(&cut, "a", committed).await;
    assert_eq!(actions, Some(Left { actions: left }));
    assert_eq!(cluster.left(&cut, "b", open).await, None);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_page_has_few_locked_keys_and_the_next_has_those_behind() {
    let cluster = halves().await;
    cluster.write("z", "last").await;
    let txn = TxnId {
        begun: Revision(1),
        router: 1,
    };
    let names: Vec<_> = (10..50).map(|number| format!("n{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    cluster.lock_for(txn, "a", &[], &names).await;
    let cut = cluster.cut().await;
    let (mut found, mut next) = (Vec::new(), Some(Bytes::from_static(b"m")));
    while let Some(start) = next {
        let scan = CutScan {
            cut: cut.id,
            span: Span::new(start, "").unwrap(),
            max_bytes: u32::MAX,
        };
        let page: Result<CutPage, Refused> = cluster
            .call(cut.address("z"), method::CUT_SCAN, &scan)
            .await
            .unwrap();
        let page = page.unwrap();
        assert!(page.locked.len() <= 16, "{} on a page", page.locked.len());
        assert_eq!(
            page.rows.len(),
            usize::from(page.resume.is_none()),
            "z is the last"
        );
        found.extend(page.locked.into_iter().map(|holder| holder.key));
        next = page.resume;
    }
    assert_eq!(found, names.iter().map(|name| key(name)).collect::<Vec<_>>());
    cluster.stop_all().await;
}
