//! Lets one thread create files that belong to another user. A chown(2) afterwards would cost a
//! further system call for each file.

use std::{marker::PhantomData, sync::LazyLock};

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::process::{DumpableBehavior, dumpable_behavior, set_dumpable_behavior};

use crate::HostUser;

static OWN_USER: LazyLock<HostUser> = LazyLock::new(|| HostUser {
    uid: rustix::process::geteuid().as_raw(),
    gid: rustix::process::getegid().as_raw(),
});

/// Read before the first change of user, which switches core dumps off.
static DUMPABLE: LazyLock<Option<DumpableBehavior>> = LazyLock::new(|| dumpable_behavior().ok());

impl HostUser {
    /// The user of this process.
    #[must_use]
    pub fn of_this_process() -> HostUser {
        *OWN_USER
    }
}

/// Until this is dropped, the thread accesses files as another user and with that user's rights.
#[derive(Debug)]
pub struct FileUser {
    /// `None` for the user of this process.
    other: Option<HostUser>,
    _stays_on_thread: PhantomData<*const ()>,
}

impl FileUser {
    /// Switches to `user`. Only root can switch to another user than its own.
    #[must_use]
    pub fn switch_to(user: HostUser) -> FileUser {
        let other = Some(user).filter(|user| user.uid != OWN_USER.uid);
        if let Some(user) = other {
            LazyLock::force(&DUMPABLE);
            set_file_user(user);
        }
        FileUser { other, _stays_on_thread: PhantomData }
    }

    /// Runs `access` as the user of this process.
    pub fn as_this_process<T>(&self, access: impl FnOnce() -> T) -> T {
        let Some(user) = self.other else { return access() };
        set_file_user(*OWN_USER);
        let outcome = access();
        set_file_user(user);
        outcome
    }
}

impl Drop for FileUser {
    fn drop(&mut self) {
        if self.other.is_some() {
            set_file_user(*OWN_USER);
            // After an error, a crash leaves no core dump.
            let _ = DUMPABLE.map(set_dumpable_behavior);
        }
    }
}

fn set_file_user(user: HostUser) {
    setfsgid(Gid::from_raw(user.gid));
    setfsuid(Uid::from_raw(user.uid));
}
