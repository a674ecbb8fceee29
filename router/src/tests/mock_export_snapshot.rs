//! What the cluster in memory does of cuts: each store holds what it leads, and keeps what there is when the cut is taken.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use holdfast_common::proto::export_snapshot::{
    CutDecision, CutId, CutPage, CutScan, Held, Hold, LetGo, Refused, Take,
};
use holdfast_common::proto::kv::{Action, Record, Row};
use holdfast_common::proto::txn::{Holder, Left, TxnId};
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;

use super::mock_cluster::{State, Stored};

#[derive(Default)]
pub(super) struct Cuts {
    /// So many views are refused.
    pub refusals: usize,
    /// Once so many pages were read, the cut is gone.
    pub last_page: Option<usize>,
    /// Every cut that a store was asked to hold, in order.
    pub held: Vec<CutId>,
    /// Those that stores were asked to let go of.
    pub let_go: Vec<CutId>,
    /// What stores keep.
    pub views: HashMap<(StoreId, CutId), View>,
}

/// What there was.
pub(super) struct View {
    rows: BTreeMap<Bytes, Record>,
    locks: BTreeMap<Bytes, (TxnId, Key)>,
    left: BTreeMap<TxnId, Vec<Action>>,
}

impl Stored {
    /// Answers what is asked of a cut; none if the request is malformed.
    pub(super) fn cut(&self, state: &mut State, method: u16, body: &[u8]) -> Option<Bytes> {
        Some(match method {
            method::CUT_HOLD => {
                let Hold { cut } = proto::decode(body).ok()?;
                state.cuts.held.push(cut);
                let led = state.ranges.iter().filter(|range| range.leader == Some(self.id));
                let spans = led.map(|range| range.descriptor.span.clone()).collect();
                proto::encode(&Ok::<_, Refused>(Held { spans }))
            }
            method::CUT_TAKE => proto::encode(&self.view(state, proto::decode(body).ok()?)),
            method::CUT_LET_GO => {
                let LetGo { cut } = proto::decode(body).ok()?;
                state.cuts.let_go.push(cut);
                state.cuts.views.remove(&(self.id, cut));
                proto::encode(&())
            }
            method::CUT_SCAN => proto::encode(&self.page(state, &proto::decode(body).ok()?)),
            _ => proto::encode(&self.decision(state, &proto::decode(body).ok()?)),
        })
    }

    fn view(&self, state: &mut State, Take { cut }: Take) -> Result<(), Refused> {
        if state.cuts.refusals > 0 {
            state.cuts.refusals -= 1;
            return Err(Refused::Broken("as the test asked".to_owned()));
        }
        let view = View {
            rows: state.rows.clone(),
            locks: state.transactions.locks.clone(),
            left: state.transactions.left.clone(),
        };
        state.cuts.views.insert((self.id, cut), view);
        Ok(())
    }

    fn page(&self, state: &mut State, scan: &CutScan) -> Result<CutPage, Refused> {
        let cuts = &mut state.cuts;
        if cuts.last_page == Some(0) {
            return Err(Refused::Gone);
        }
        cuts.last_page = cuts.last_page.map(|pages| pages - 1);
        let view = cuts.views.get(&(self.id, scan.cut)).ok_or(Refused::Gone)?;
        let key = |bytes: &Bytes| Key::new(bytes.clone()).expect("a key");
        let (mut rows, mut bytes, mut resume) = (Vec::new(), 0, None);
        for (name, record) in view.rows.iter().filter(|(name, _)| scan.span.contains(name)) {
            if rows.len() == state.page_rows || bytes >= scan.max_bytes as usize {
                resume = Some(name.clone());
                break;
            }
            bytes += name.len() + record.value.len();
            rows.push(Row {
                key: key(name),
                record: record.clone(),
            });
        }
        let is_here = |name: &Bytes| {
            scan.span.contains(name) && resume.as_ref().is_none_or(|resume: &Bytes| name < resume)
        };
        let locks = view.locks.iter().filter(|(name, _)| is_here(name));
        let locked = locks.map(|(name, (txn, anchor))| Holder {
            key: key(name),
            txn: *txn,
            anchor: anchor.clone(),
        });
        Ok(CutPage {
            rows,
            locked: locked.collect(),
            resume,
        })
    }

    fn decision(&self, state: &State, asked: &CutDecision) -> Result<Option<Left>, Refused> {
        let view = state.cuts.views.get(&(self.id, asked.cut)).ok_or(Refused::Gone)?;
        let left = view.left.get(&asked.txn).cloned();
        Ok(left.map(|actions| Left { actions }))
    }
}
