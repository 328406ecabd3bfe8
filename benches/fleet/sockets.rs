//! Many connections to the nodes on non-blocking sockets, served by the calling thread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use rustls::{ClientConfig, ClientConnection};
use tonic::Code;

use crate::http2::{Answer, Connection, Request};

/// Connection `n` goes to node `n` modulo the number of nodes. It is opened by its first request, and again by the
/// first one after it has ended.
pub(crate) struct Sockets<T> {
    nodes: Vec<SocketAddr>,
    tls: Option<Arc<ClientConfig>>,
    sockets: Vec<Option<Socket<T>>>,
    poll: Poll,
    events: Events,
    buffer: Vec<u8>,
    answers: Vec<Answer<T>>,
}

struct Socket<T> {
    stream: TcpStream,
    http2: Connection<T>,
    tls: Option<Box<Tls>>,
}

struct Tls {
    session: ClientConnection,
    output: Vec<u8>,
}

impl<T> Sockets<T> {
    pub(crate) fn new(nodes: Vec<SocketAddr>, tls: Option<Arc<ClientConfig>>, count: usize) -> Self {
        Self {
            nodes,
            tls,
            sockets: std::iter::repeat_with(|| None).take(count).collect(),
            poll: Poll::new().expect("an epoll instance"),
            events: Events::with_capacity(512),
            buffer: vec![0; 16 << 10],
            answers: Vec::new(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.sockets.len()
    }

    pub(crate) fn send(&mut self, connection: usize, request: Request, tag: T) {
        if self.sockets[connection].is_none() {
            self.sockets[connection] = self.connect(connection).ok();
        }
        let Some(socket) = &mut self.sockets[connection] else {
            let result = Err(Code::Unavailable);
            return self.answers.push(Answer { tag, result });
        };
        socket.http2.send(request, tag, &mut self.answers);
        if socket.flush().is_err()
            && let Some(socket) = self.sockets[connection].take()
        {
            socket.http2.close(&mut self.answers);
        }
    }

    /// Serves the sockets that become ready within `timeout`, and returns the answers that have arrived.
    pub(crate) fn poll(&mut self, timeout: Duration) -> Vec<Answer<T>> {
        if let Err(error) = self.poll.poll(&mut self.events, Some(timeout)) {
            assert_eq!(error.kind(), ErrorKind::Interrupted, "{error}");
        }
        for event in &self.events {
            let ended = self.sockets[event.token().0].take_if(|socket| {
                let read = if event.is_readable() { socket.read(&mut self.buffer, &mut self.answers) } else { Ok(()) };
                let served = read.and_then(|()| socket.flush());
                served.is_err() || event.is_read_closed() || socket.http2.is_finished()
            });
            if let Some(socket) = ended {
                socket.http2.close(&mut self.answers);
            }
        }
        std::mem::take(&mut self.answers)
    }

    fn connect(&self, connection: usize) -> io::Result<Socket<T>> {
        let node = self.nodes[connection % self.nodes.len()];
        let mut stream = TcpStream::connect(node)?;
        stream.set_nodelay(true)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut stream, Token(connection), interest)?;
        let tls = self.tls.clone().map(|config| {
            let mut session = ClientConnection::new(config, node.ip().into()).expect("a session");
            session.set_buffer_limit(None);
            let output = Vec::new();
            Box::new(Tls { session, output })
        });
        let http2 = Connection::new(tls.is_some());
        Ok(Socket { stream, http2, tls })
    }
}

impl<T> Socket<T> {
    fn read(&mut self, buffer: &mut [u8], answers: &mut Vec<Answer<T>>) -> io::Result<()> {
        loop {
            let length = match self.stream.read(buffer) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                read => read?,
            };
            match &mut self.tls {
                Some(tls) => self.http2.receive(&tls.decrypt(&buffer[..length])?, answers),
                None => self.http2.receive(&buffer[..length], answers),
            }
            // A short read has emptied the socket (epoll(7)), which saves a system call for each answer.
            if length < buffer.len() {
                return Ok(());
            }
        }
    }

    /// Writes what the socket takes. The rest follows when it becomes writable.
    fn flush(&mut self) -> io::Result<()> {
        let output = match &mut self.tls {
            Some(tls) => tls.encrypt(&mut self.http2.output)?,
            None => &mut self.http2.output,
        };
        while !output.is_empty() {
            match self.stream.write(output) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                written => drop(output.drain(..written?)),
            }
        }
        Ok(())
    }
}

impl Tls {
    fn decrypt(&mut self, mut bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        while !bytes.is_empty() && self.session.read_tls(&mut bytes)? > 0 {
            let state = self.session.process_new_packets();
            let start = plain.len();
            let more = state.map_err(io::Error::other)?.plaintext_bytes_to_read();
            plain.resize(start + more, 0);
            self.session.reader().read_exact(&mut plain[start..])?;
        }
        Ok(plain)
    }

    /// Takes `plain`, and returns all that is to be sent.
    fn encrypt(&mut self, plain: &mut Vec<u8>) -> io::Result<&mut Vec<u8>> {
        self.session.writer().write_all(plain)?;
        plain.clear();
        while self.session.wants_write() {
            self.session.write_tls(&mut self.output)?;
        }
        Ok(&mut self.output)
    }
}
