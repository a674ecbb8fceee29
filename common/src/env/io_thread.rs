//! Dedicated threads for loops that block on the disk, such as those that commit writes to the Raft
//! log and to the data engine.
//!
//! The simulation has a single thread, so such a loop must run there as a task. If it had a second
//! version for that, the simulation would not test the code that ships. So the loop is an `async`
//! function that awaits only the functions of this module. On an [`IoThread`] they block, and in
//! the simulation they yield.

use std::io;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;

/// The join handle of a loop that runs on its own thread.
#[derive(Debug)]
pub struct IoThread(Runner);

#[derive(Debug)]
enum Runner {
    Thread(JoinHandle<()>),
    #[cfg(feature = "simulation")]
    Task(tokio::task::JoinHandle<()>),
}

impl IoThread {
    /// Starts `work` on a thread called `name`. With a `runtime`, it may spawn tasks there.
    ///
    /// # Errors
    /// Fails if the operating system cannot create a thread.
    pub fn spawn(
        name: &str,
        runtime: Option<Handle>,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if crate::testing::simulation::is_active() {
            return Ok(Self(Runner::Task(tokio::spawn(work))));
        }
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let _entered = runtime.as_ref().map(Handle::enter);
                futures::executor::block_on(work);
            })?;
        Ok(Self(Runner::Thread(thread)))
    }

    /// Waits for the loop to end. It must already have been asked to. A panic is ignored, because
    /// the thread has reported it.
    pub async fn join_async(self) {
        match self.0 {
            Runner::Thread(thread) => drop(tokio::task::spawn_blocking(|| thread.join()).await),
            #[cfg(feature = "simulation")]
            Runner::Task(task) => drop(task.await),
        }
    }

    /// Like [`Self::join_async`], but blocks. Returns at once on the thread itself, where a
    /// callback may drop the last handle, and in the simulation.
    pub fn join(self) {
        match self.0 {
            Runner::Thread(thread) if thread.thread().id() == thread::current().id() => {}
            Runner::Thread(thread) => drop(thread.join()),
            #[cfg(feature = "simulation")]
            Runner::Task(_) => {}
        }
    }
}

/// Lets the loop of an [`IoThread`] wait for work, like [`thread::park`].
///
/// A call to [`Self::unpark`] ends the current wait, or else the next one. The loop must therefore
/// check for work again after each wait.
#[derive(Debug)]
pub struct Parker {
    is_unparked: Mutex<bool>,
    unparked: Condvar,
    /// Replaces the other fields in the simulation.
    #[cfg(feature = "simulation")]
    simulated: Option<tokio::sync::Notify>,
}

impl Default for Parker {
    fn default() -> Self {
        Self {
            is_unparked: Mutex::new(false),
            unparked: Condvar::new(),
            #[cfg(feature = "simulation")]
            simulated: crate::testing::simulation::is_active().then(Default::default),
        }
    }
}

impl Parker {
    /// Wakes the loop. Any thread may call this.
    pub fn unpark(&self) {
        #[cfg(feature = "simulation")]
        if let Some(simulated) = &self.simulated {
            return simulated.notify_one();
        }
        *self.is_unparked.lock() = true;
        self.unparked.notify_one();
    }

    /// Waits for [`Self::unpark`]. Blocks the thread, so only an [`IoThread`] may call this.
    pub async fn park(&self) {
        #[cfg(feature = "simulation")]
        if let Some(simulated) = &self.simulated {
            return simulated.notified().await;
        }
        let mut is_unparked = self.is_unparked.lock();
        self.unparked.wait_while(&mut is_unparked, |it| !*it);
        *is_unparked = false;
    }

    /// Like [`Self::park`], for at most `timeout`.
    pub async fn park_timeout(&self, timeout: Duration) {
        #[cfg(feature = "simulation")]
        if let Some(simulated) = &self.simulated {
            let _ = super::clock::timeout(timeout, simulated.notified()).await;
            return;
        }
        let mut is_unparked = self.is_unparked.lock();
        self.unparked
            .wait_while_for(&mut is_unparked, |it| !*it, timeout);
        *is_unparked = false;
    }
}

/// Waits for as long as a write takes on a simulated disk, which is longer if it `is_synced`.
/// Returns at once outside the simulation, where the write itself takes that time.
pub async fn disk_latency(is_synced: bool) {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_active() {
        let mut latency = super::clock::jittered(Duration::from_millis(1));
        if is_synced {
            latency += crate::testing::simulation::disk().sync_delay;
        }
        super::clock::sleep(latency).await;
    }
    let _ = is_synced;
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn wake_up_before_or_during_a_wait_ends_it() {
        let parker = Arc::new(Parker::default());
        parker.unpark();
        let (sender, woken) = mpsc::channel();
        let parked = parker.clone();
        let thread = IoThread::spawn("test", None, async move {
            for _ in 0..2 {
                parked.park().await;
                sender.send(()).unwrap();
            }
            parked.park_timeout(Duration::from_millis(1)).await;
        });

        woken.recv().unwrap();
        parker.unpark();
        woken.recv().unwrap();
        thread.unwrap().join();
    }
}
