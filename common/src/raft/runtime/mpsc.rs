//! A bounded queue from many senders to one receiver.
//!
//! Raft's cores, state machines and streams send each other a dozen messages an entry, one at a time. Tokio's channel
//! goes through blocks of 32 places, each as large as the largest message, so that with many groups every message lies in
//! memory that no cache has. Here the first place is used again as soon as the queue is empty.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::mpsc::{
    Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError,
};
use parking_lot::Mutex;

use crate::prefetch;

/// Places for messages that an empty queue keeps.
const KEPT_PLACES: usize = 16;

/// The kind of channel.
#[derive(Debug)]
pub struct Bounded;

struct Shared<T> {
    senders: AtomicUsize,
    /// Whether the queue has messages, and whether it has the receiver's waker: changed under its lock, and looked at without.
    has_messages: AtomicBool,
    has_receiver: AtomicBool,
    queue: Mutex<Queue<T>>,
}

struct Queue<T> {
    messages: VecDeque<T>,
    bound: usize,
    /// Nothing will be received any more.
    is_closed: bool,
    /// The receiver, while it waits.
    receiver: Option<Waker>,
    /// Senders that wait for room, the first one first.
    waiting: VecDeque<(u64, Waker)>,
    /// The next number for one of them.
    next_ticket: u64,
}

/// Sends messages.
pub struct Sender<T>(Arc<Shared<T>>);

/// Sends messages as long as there are senders besides it.
pub struct WeakSender<T>(Arc<Shared<T>>);

/// Receives them.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The waker that was left in the queue last.
    left: Option<Waker>,
}

impl Mpsc for Bounded {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(bound: usize) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            senders: AtomicUsize::new(1),
            has_messages: AtomicBool::new(false),
            has_receiver: AtomicBool::new(false),
            queue: Mutex::new(Queue {
                messages: VecDeque::new(),
                bound: bound.max(1),
                is_closed: false,
                receiver: None,
                waiting: VecDeque::new(),
                next_ticket: 0,
            }),
        });
        let receiver = Receiver {
            shared: Arc::clone(&shared),
            left: None,
        };
        (Sender(shared), receiver)
    }
}

impl<T> Shared<T> {
    /// Takes the receiver's waker out of the queue, which is locked.
    fn take_receiver(&self, queue: &mut Queue<T>) -> Option<Waker> {
        self.has_receiver.store(false, Ordering::Release);
        queue.receiver.take()
    }
}

impl<T> Queue<T> {
    /// Whether whoever holds `ticket` may send: there is room, and nobody has waited for longer.
    fn admits(&self, ticket: Option<u64>) -> bool {
        let is_first = |(first, _): &(u64, Waker)| Some(*first) == ticket;
        self.messages.len() < self.bound && self.waiting.front().is_none_or(is_first)
    }

    /// Gives a sender a place among those that wait, or keeps it there.
    fn wait(&mut self, ticket: &mut Option<u64>, waker: &Waker) {
        let known = |(other, _): &&mut (u64, Waker)| Some(*other) == *ticket;
        if let Some((_, place)) = self.waiting.iter_mut().find(known) {
            place.clone_from(waker);
            return;
        }
        self.waiting.push_back((self.next_ticket, waker.clone()));
        *ticket = Some(self.next_ticket);
        self.next_ticket += 1;
    }

    /// Whose turn it is to send, if there is room.
    fn next_sender(&self) -> Option<Waker> {
        let (_, first) = self.waiting.front()?;
        (self.messages.len() < self.bound).then(|| first.clone())
    }

    fn take(&mut self) -> Option<T> {
        let message = self.messages.pop_front()?;
        if self.messages.is_empty() {
            if self.messages.capacity() > KEPT_PLACES {
                self.messages = VecDeque::new();
            } else {
                // Begins at the first place again.
                self.messages.clear();
            }
        }
        Some(message)
    }
}

/// A message on its way into the queue, with a place among those that wait for room, which goes when this does.
struct Sending<'a, T> {
    shared: &'a Shared<T>,
    message: Option<T>,
    ticket: Option<u64>,
}

impl<T> Sending<'_, T> {
    fn poll(&mut self, context: &Context<'_>) -> Poll<Result<(), SendError<T>>> {
        prefetch::uses(self.shared);
        let mut queue = self.shared.queue.lock();
        if !queue.is_closed && !queue.admits(self.ticket) {
            queue.wait(&mut self.ticket, context.waker());
            return Poll::Pending;
        }
        let Some(message) = self.message.take() else {
            return Poll::Ready(Ok(()));
        };
        if queue.is_closed {
            return Poll::Ready(Err(SendError(message)));
        }
        queue.messages.push_back(message);
        prefetch::uses(&queue.messages[0]);
        self.shared.has_messages.store(true, Ordering::Release);
        let receiver = self.shared.take_receiver(&mut queue);
        drop(queue);
        if let Some(receiver) = receiver {
            prefetch::wakes(&receiver);
            receiver.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl<T> Drop for Sending<'_, T> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let mut queue = self.shared.queue.lock();
        queue.waiting.retain(|(other, _)| *other != ticket);
        let next = queue.next_sender();
        drop(queue);
        if let Some(next) = next {
            next.wake();
        }
    }
}

impl<T: Send> MpscSender<Bounded, T> for Sender<T> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        let mut sending = Sending {
            shared: &self.0,
            message: Some(message),
            ticket: None,
        };
        poll_fn(|context| sending.poll(context)).await
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) > 1 {
            return;
        }
        let receiver = self.0.take_receiver(&mut self.0.queue.lock());
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}

impl<T: Send> MpscWeakSender<Bounded, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let more = |senders| (senders > 0).then_some(senders + 1);
        let upgraded = self
            .0
            .senders
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, more);
        upgraded.ok().map(|_| Sender(Arc::clone(&self.0)))
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Receiver<T> {
    /// The next message. Without one, `waker` is left for whoever sends it or is the last to go.
    fn next(&mut self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let shared = &*self.shared;
        prefetch::uses(shared);
        // A core looks at several channels each time it wakes up, and most of them have nothing new.
        if !shared.has_messages.load(Ordering::Acquire) {
            let is_known = match waker {
                None => shared.senders.load(Ordering::SeqCst) > 0,
                Some(waker) => {
                    shared.has_receiver.load(Ordering::Acquire)
                        && self.left.as_ref().is_some_and(|left| left.will_wake(waker))
                }
            };
            if is_known {
                return Err(TryRecvError::Empty);
            }
        }
        let mut queue = shared.queue.lock();
        if let Some(message) = queue.take() {
            shared
                .has_messages
                .store(!queue.messages.is_empty(), Ordering::Release);
            let sender = queue.next_sender();
            drop(queue);
            if let Some(sender) = sender {
                sender.wake();
            }
            return Ok(message);
        }
        if shared.senders.load(Ordering::SeqCst) == 0 {
            return Err(TryRecvError::Disconnected);
        }
        if let Some(waker) = waker {
            queue.receiver = Some(waker.clone());
            shared.has_receiver.store(true, Ordering::Release);
            // Mostly it is the one that was left the last time, and is not copied again.
            self.left.clone_from(&queue.receiver);
        }
        Err(TryRecvError::Empty)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    async fn recv(&mut self) -> Option<T> {
        poll_fn(|context| match self.next(Some(context.waker())) {
            Ok(message) => Poll::Ready(Some(message)),
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
            Err(TryRecvError::Empty) => Poll::Pending,
        })
        .await
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.next(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut queue = self.shared.queue.lock();
        queue.is_closed = true;
        let messages = mem::take(&mut queue.messages);
        let waiting = mem::take(&mut queue.waiting);
        drop(queue);
        // What a message or a waker does when it goes is not known here.
        drop(messages);
        waiting.into_iter().for_each(|(_, sender)| sender.wake());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn messages_come_in_order_and_then_the_end() {
        let (sender, mut receiver) = Bounded::channel(8);
        for message in 0..5 {
            sender.send(message).now_or_never().expect("room").expect("open");
        }
        let other = sender.clone();
        drop(sender);
        for message in 0..5 {
            assert_eq!(receiver.recv().now_or_never(), Some(Some(message)));
        }
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));
        let weak = other.downgrade();
        drop(other);
        assert!(weak.upgrade().is_none());
        assert_eq!(receiver.recv().now_or_never(), Some(None));
    }

    #[test]
    fn who_waits_for_room_sends_before_who_comes_later() {
        let (sender, mut receiver) = Bounded::channel(1);
        sender.send(0).now_or_never().expect("room").expect("open");
        let mut first = Box::pin(sender.send(1));
        let mut second = Box::pin(sender.send(2));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        assert_eq!(receiver.try_recv(), Ok(0));
        assert!(sender.send(3).now_or_never().is_none(), "others wait");
        assert!(second.as_mut().now_or_never().is_none(), "not its turn");
        drop(first);
        assert!(second.as_mut().now_or_never().is_some());
        assert_eq!(receiver.try_recv(), Ok(2));
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));
    }

    #[test]
    fn nobody_waits_for_a_receiver_that_is_gone() {
        let (sender, receiver) = Bounded::channel(1);
        sender.send(0).now_or_never().expect("room").expect("open");
        let mut waits = Box::pin(sender.send(1));
        assert!(waits.as_mut().now_or_never().is_none());
        drop(receiver);
        assert_eq!(waits.now_or_never(), Some(Err(SendError(1))));
    }

    /// A wake-up that went missing on either side would leave both threads waiting.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_message_is_missed() {
        const MESSAGES: u64 = 50_000;
        let (sender, mut receiver) = Bounded::channel(3);
        let senders = [0, 1].map(|which| {
            let sender = sender.clone();
            tokio::spawn(async move {
                for message in 0..MESSAGES {
                    sender.send((which, message)).await.expect("a receiver");
                }
            })
        });
        drop(sender);
        let mut next = [0, 0];
        while let Some((which, message)) = receiver.recv().await {
            assert_eq!(next[which], message);
            next[which] += 1;
        }
        assert_eq!(next, [MESSAGES; 2]);
        for sender in senders {
            sender.await.expect("no panic");
        }
    }
}
