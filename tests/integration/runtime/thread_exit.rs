//! Guards that are dropped by the destructor of a thread-local, where a panic would abort the process.

use std::cell::RefCell;
use std::thread;

use redlatch::LockGuard;
use tokio::runtime::Handle;

use crate::support::{Fixture, millis};

thread_local!(static SLOT: RefCell<Option<LockGuard>> = const { RefCell::new(None) });

#[test]
fn guard_in_thread_local_is_dropped_during_outage_without_abort() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.manager();
    let worker = || {
        // Thread-locals are destroyed in reverse order of first use. tokio's must outlive the slot, because its clock
        // needs it once another test of this process has paused time.
        assert!(Handle::try_current().is_err());
        SLOT.with_borrow_mut(|slot| {
            *slot = Some(manager.semaphore("workers", 8).blocking_acquire().unwrap());
        });
        fixture.servers()[0].kill();
        manager.lock("job").wait_timeout(millis(1_000)).blocking_acquire().unwrap_err();
    };
    thread::scope(|scope| scope.spawn(worker).join()).unwrap();
}
