//! Asks the kernel whether a file is open elsewhere, which only a lease can tell for all processes and containers.

#![allow(unsafe_code)]

use std::fs::File;

/// Whether the file was opened a second time, by any process, and is still open or mapped there. Duplicates and
/// mappings of `file` itself do not count. `None` if the system does not tell, as for the file of another user.
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn is_open_elsewhere(file: &File) -> Option<bool> {
    use std::ffi::c_int;
    use std::io;
    use std::os::fd::AsRawFd;

    // From the kernel's `asm-generic/fcntl.h` and `linux/fcntl.h`. Some other architectures have other numbers.
    const F_SETSIG: c_int = 10;
    const F_SETLEASE: c_int = 1024;
    const F_WRLCK: c_int = 1;
    const F_UNLCK: c_int = 2;
    unsafe extern "C" {
        fn fcntl(descriptor: c_int, command: c_int, ...) -> c_int;
    }
    let control = |command: c_int, argument: c_int| {
        // SAFETY: this is the signature of fcntl(2), both commands take an integer, and `file` keeps the descriptor
        // open.
        match unsafe { fcntl(file.as_raw_fd(), command, argument) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    };

    if super::PORTABLE {
        return None;
    }
    // An open during the lease sends SIGIO, which would end the process. SIGURG is ignored by default.
    control(F_SETSIG, rustix::process::Signal::URG.as_raw()).ok()?;
    match control(F_SETLEASE, F_WRLCK) {
        Ok(()) => control(F_SETLEASE, F_UNLCK).ok().map(|()| false),
        Err(error) => (error.kind() == io::ErrorKind::WouldBlock).then_some(true),
    }
}

/// This system does not tell.
#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
pub(crate) fn is_open_elsewhere(_file: &File) -> Option<bool> {
    None
}
