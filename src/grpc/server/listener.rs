//! Listeners of the client edge: TCP, or a unix socket for programs of the same user.

use std::fmt;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream as Probe;
use std::path::{Path, PathBuf};

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// The listener of a client edge.
#[derive(Debug)]
pub enum EdgeListener {
    /// TCP, with TLS or on a loopback address.
    Tcp(TcpListener),
    /// A unix socket, without TLS.
    Unix(UnixSocket),
}

impl From<TcpListener> for EdgeListener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl From<UnixSocket> for EdgeListener {
    fn from(socket: UnixSocket) -> Self {
        Self::Unix(socket)
    }
}

/// The address of a client edge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EdgeAddress {
    /// A TCP address.
    Tcp(SocketAddr),
    /// The path of a unix socket.
    Unix(PathBuf),
}

impl fmt::Display for EdgeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// An accepted connection, with its peer address for TCP.
pub(super) enum Accepted {
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

impl Accepted {
    /// The peer address; none for a unix socket.
    pub(crate) fn from(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(_, from) => Some(*from),
            Self::Unix(_) => None,
        }
    }
}

impl EdgeListener {
    /// The address that it listens on.
    ///
    /// # Errors
    /// If the operating system does not provide it.
    pub fn address(&self) -> io::Result<EdgeAddress> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(EdgeAddress::Tcp),
            Self::Unix(socket) => Ok(EdgeAddress::Unix(socket.path.clone())),
        }
    }

    /// Lets as many connections wait to be accepted as the system allows. Tokio asks for 128 on TCP, and the clients
    /// of a failed node all come at once: those that find the queue full try again only after seconds.
    pub(crate) fn lengthen_queue(&self) -> io::Result<()> {
        match self {
            Self::Tcp(listener) => socket2::SockRef::from(listener).listen(i32::MAX),
            Self::Unix(_) => Ok(()),
        }
    }

    pub(super) async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Tcp(listener) => {
                let (stream, from) = listener.accept().await?;
                Ok(Accepted::Tcp(stream, from))
            }
            Self::Unix(socket) => {
                let (stream, _) = socket.listener.accept().await?;
                Ok(Accepted::Unix(stream))
            }
        }
    }
}

/// A unix socket with mode 0600. Its file is removed when it is dropped.
#[derive(Debug)]
pub struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode of its file.
    file: (u64, u64),
}

impl UnixSocket {
    /// Listens at `path`; needs a tokio runtime. A socket that a killed process left behind is replaced.
    ///
    /// # Errors
    /// If another kind of file or a socket in use is there, the path is longer than a socket's may be (107 bytes),
    /// or its directory cannot be written.
    pub fn bind(path: impl Into<PathBuf>) -> io::Result<Self> {
        let path = path.into();
        give_way(&path)?;
        let listener = UnixListener::bind(&path)?;
        // `is_own_user` also checks clients that connected before this.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        let file = identity(&path)?;
        Ok(Self { listener, path, file })
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // Another process may have replaced the file.
        if identity(&self.path).ok() == Some(self.file) {
            // A file that stays is replaced at the next start.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    let file = fs::symlink_metadata(path)?;
    Ok((file.dev(), file.ino()))
}

/// Removes a socket without a listener.
fn give_way(path: &Path) -> io::Result<()> {
    let refused = |kind, what: &str| {
        let path = path.display();
        let why = format!("{path} {what}: choose another path, or remove it");
        Err(io::Error::new(kind, why))
    };

    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        Ok(file) if !file.file_type().is_socket() => {
            return refused(io::ErrorKind::AlreadyExists, "exists and is not a unix socket");
        }
        Ok(_) => {}
    }

    match Probe::connect(path) {
        Ok(_) => refused(io::ErrorKind::AddrInUse, "is a socket in use"),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) => Err(error),
    }
}

/// Checks that the client runs as this process's user or as root. The file's mode alone leaves a gap while the
/// socket is created.
///
/// # Errors
/// Names the other user.
pub(super) fn is_own_user(stream: &UnixStream) -> Result<(), String> {
    let own = rustix::process::geteuid().as_raw();
    let peer = stream.peer_cred().map_err(|error| error.to_string())?;
    is_for(peer.uid(), own)
}

fn is_for(peer: u32, own: u32) -> Result<(), String> {
    if peer == own || peer == 0 {
        Ok(())
    } else {
        Err(format!("a program of user {peer} on the unix socket, which is for user {own} only"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_unix_socket_is_private_and_removed_with_its_listener() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("edge.sock");
        let socket = UnixSocket::bind(&path).expect("bound");
        let mode = fs::metadata(&path).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let second = UnixSocket::bind(&path).expect_err("in use");
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
        drop(socket);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_leftover_socket_is_replaced_and_other_files_are_not() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("edge.sock");
        // Dropped, it leaves its file, as a killed process does.
        drop(std::os::unix::net::UnixListener::bind(&path).expect("bound"));
        assert!(path.exists());
        let socket = UnixSocket::bind(&path).expect("the file gave way");
        // A file that replaced the socket stays.
        fs::remove_file(&path).expect("removed");
        fs::write(&path, "mine").expect("written");
        drop(socket);
        let error = UnixSocket::bind(&path).expect_err("no socket");
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&path).expect("there"), "mine");
    }

    #[tokio::test]
    async fn only_programs_of_the_same_user_are_accepted() {
        let (one, _other) = UnixStream::pair().expect("a pair");
        assert_eq!(is_own_user(&one), Ok(()));
        assert_eq!((is_for(1000, 1000), is_for(0, 1000)), (Ok(()), Ok(())));
        assert!(is_for(1001, 1000).is_err() && is_for(1000, 0).is_err());
    }
}
