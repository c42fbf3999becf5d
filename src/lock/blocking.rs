//! Blocking versions of the async methods. They must not be called from an async task.

use std::{future::ready, time::Duration};

use super::loss::check_release;
#[cfg(doc)]
use crate::Error;
use crate::{
    error::{LossReason, Result},
    lock::{
        any_request::LockAnyRequest, guard::LockGuard, request::LockRequest, set::LockSet,
        set_request::LockSetRequest,
    },
};

/// Generates the three blocking methods for each request type. Only the doc examples differ.
macro_rules! blocking_requests {
    ($($Request:ident -> $Held:ident: $request:literal,)+) => {$(
        impl $Request {
            /// Blocking version of [`acquire`](Self::acquire). Call it from a plain thread, from `fn main` or inside
            /// [`spawn_blocking`](tokio::task::spawn_blocking), but not from an async task. It needs no runtime.
            ///
            /// Renewals and releases then run on the manager's dedicated thread, unless its background task is already
            /// running on another runtime.
            ///
            /// # Errors
            ///
            /// As [`acquire`](Self::acquire), and [`Error::Config`] inside an async task, which must not block its
            /// thread.
            ///
            /// # Examples
            ///
            /// ```
            /// # use redlatch::LockManager;
            /// let manager = LockManager::in_memory();
            #[doc = concat!("let held = ", $request, ".blocking_acquire()?;")]
            /// assert!(held.is_valid());
            /// held.blocking_release()?;
            /// # Ok::<(), redlatch::Error>(())
            /// ```
            pub fn blocking_acquire(self) -> Result<$Held> {
                let engine = self.engine.clone();
                engine.block_on("acquire", self.acquire())
            }

            /// Blocking version of [`try_acquire`](Self::try_acquire). Must not be called from an async task.
            ///
            /// # Errors
            ///
            /// As [`try_acquire`](Self::try_acquire), and [`Error::Config`] inside an async task.
            ///
            /// # Examples
            ///
            /// ```
            /// # use redlatch::LockManager;
            /// let manager = LockManager::in_memory();
            #[doc = concat!("let _held = ", $request, ".blocking_try_acquire()?;")]
            #[doc = concat!("let error = ", $request, ".blocking_try_acquire().unwrap_err();")]
            /// assert!(error.is_contended());
            /// # Ok::<(), redlatch::Error>(())
            /// ```
            pub fn blocking_try_acquire(self) -> Result<$Held> {
                let engine = self.engine.clone();
                engine.block_on("try_acquire", self.try_acquire())
            }

            /// Blocking version of [`run`](Self::run): acquires the lock, renews it in the background while `work` runs
            /// on this thread, and releases it.
            ///
            /// `Ok` means that the lock was held until the work ended. The work is not interrupted if the lock is lost,
            /// so long-running work should check [`is_valid`](crate::LockGuard::is_valid) between its steps.
            ///
            /// A thread cannot be cancelled. If a web handler has started it with `spawn_blocking`, and its client
            /// disconnects during the wait, the thread still takes the lock and does the work.
            ///
            /// # Errors
            ///
            /// As [`blocking_acquire`](Self::blocking_acquire), and [`Error::Lost`] if the lock was lost before the
            /// work ended. The work's value is then dropped.
            ///
            /// # Examples
            ///
            /// ```
            /// # use redlatch::LockManager;
            /// let manager = LockManager::in_memory();
            #[doc = concat!("let total = ", $request, ".blocking_run(|held| {")]
            ///     assert!(held.is_valid());
            ///     6 * 7
            /// })?;
            /// assert_eq!(total, 42);
            /// # Ok::<(), redlatch::Error>(())
            /// ```
            pub fn blocking_run<T>(mut self, work: impl FnOnce(&$Held) -> T) -> Result<T> {
                self.options.auto_renew = true;
                let engine = self.engine.clone();
                let held = engine.block_on("run", self.acquire())?;
                let value = held.begin_scope().in_scope(|| work(&held));
                engine.block_on("run", held.while_held(ready(())))?;
                check_release(held.blocking_release())?;
                Ok(value)
            }
        }
    )+};
}

blocking_requests! {
    LockRequest -> LockGuard: "manager.lock(\"report\")",
    LockAnyRequest -> LockGuard: "manager.semaphore(\"report\", 1)",
    LockSetRequest -> LockSet: "manager.lock_all([\"a\", \"b\"])",
}

/// Generates the three blocking methods for each guard type.
macro_rules! blocking_guards {
    ($($Held:ident: $request:literal, $again:literal;)+) => {$(
        impl $Held {
            /// Blocking version of [`extend`](Self::extend). Must not be called from an async task.
            ///
            /// # Errors
            ///
            /// As [`extend`](Self::extend), and [`Error::Config`] inside an async task.
            ///
            /// # Examples
            ///
            /// ```
            /// # use std::time::Duration;
            /// # use redlatch::LockManager;
            /// let manager = LockManager::in_memory();
            #[doc = concat!("let held = ", $request, ".blocking_acquire()?;")]
            /// held.blocking_extend(Duration::from_mins(1))?;
            /// assert!(held.remaining() > Duration::from_secs(50));
            /// # Ok::<(), redlatch::Error>(())
            /// ```
            pub fn blocking_extend(&self, ttl: Duration) -> Result<()> {
                self.engine().block_on("extend", self.extend(ttl))
            }

            /// Blocking version of [`lost`](Self::lost): waits until the lock is no longer yours, and returns the
            /// reason.
            ///
            /// To wait on another thread, give that thread a reference to the guard, for example with
            /// [`std::thread::scope`].
            ///
            /// # Errors
            ///
            /// [`Error::Config`] inside an async task.
            ///
            /// # Examples
            ///
            /// ```
            /// # use std::time::Duration;
            /// # use redlatch::{LockManager, LossReason};
            /// let manager = LockManager::in_memory();
            #[doc = concat!("let request = ", $request, ".ttl(Duration::from_millis(50));")]
            /// assert_eq!(request.blocking_acquire()?.blocking_lost()?, LossReason::Expired);
            /// # Ok::<(), redlatch::Error>(())
            /// ```
            pub fn blocking_lost(&self) -> Result<LossReason> {
                self.engine().block_on("lost", async { Ok(self.lost().await) })
            }

            /// Blocking version of [`release`](Self::release). Must not be called from an async task.
            ///
            /// # Errors
            ///
            /// As [`release`](Self::release), and [`Error::Config`] inside an async task. In the latter case, the lock
            /// is released in the background.
            ///
            /// # Examples
            ///
            /// ```
            /// # use redlatch::LockManager;
            /// let manager = LockManager::in_memory();
            #[doc = concat!($request, ".blocking_acquire()?.blocking_release()?;")]
            #[doc = concat!($again, ".blocking_try_acquire()?; // it is free")]
            /// # Ok::<(), redlatch::Error>(())
            /// ```
            #[doc(alias = "unlock")]
            pub fn blocking_release(self) -> Result<()> {
                let engine = self.engine().clone();
                engine.block_on("release", self.release())
            }
        }
    )+};
}

blocking_guards! {
    LockGuard: "manager.lock(\"k\")", "manager.lock(\"k\")";
    LockSet: "manager.lock_all([\"a\", \"b\"])", "manager.lock(\"a\")";
}
