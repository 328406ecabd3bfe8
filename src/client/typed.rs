//! The client of one state machine, whose types are named once.

use std::fmt;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attempts::Command;
use super::error::ClientError;
use super::machine_attempts::{EncodedCommand, Encoding};
use super::retry::now;
use super::sessions::numbered::{NumberedCommand, SequencedCommand};
use super::sessions::session::Session;
use super::watches::watcher::MachineWatcher;
use super::{Client, ClientOptions};
use crate::grpc::ConnectError;
use crate::node::{BatchError, ReadConsistency, WatchOptions};
use crate::session::Batch;
use crate::state_machine::StateMachine;
use crate::types::LogIndex;

/// A client of a cluster that runs the state machine `S`, and answers a query `Q` with an `A`. Cheap to clone.
///
/// Name the types once, in an alias that your programs share. `Q` and `A` are those of the server's `typed_queries`,
/// and `Q` may also be their borrowed form, such as `str`. Leave both out if the server has no queries.
///
/// ```no_run
/// use conveyor_raft::client::{ClientOptions, TypedClient};
/// use conveyor_raft::{ApplyContext, InMemory, ReadConsistency, SerdeStateMachine};
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Map(std::collections::BTreeMap<String, String>);
/// # impl SerdeStateMachine for Map {
/// #     type Command = (String, String);
/// #     type Response = Option<String>;
/// #     fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
/// #         self.0.insert(key, value)
/// #     }
/// # }
///
/// type MapClient = TypedClient<InMemory<Map>, str, Option<String>>;
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let client = MapClient::new(ClientOptions::new(["unix:edge.sock"], None))?;
/// let previous = client.propose_once(&("colour".into(), "red".into())).await?;
/// let (index, colour) = client.query("colour", ReadConsistency::Linearizable).await?;
/// client.close().await;
/// # Ok(()) }
/// ```
///
/// This type is a thin layer over a [`Client`], from which it can also be made with `from`. The [module](super)
/// describes retries and concurrent calls.
pub struct TypedClient<S, Q: ?Sized = (), A = ()> {
    client: Client,
    machine: PhantomData<fn() -> S>,
    queries: PhantomData<fn(&Q) -> A>,
}

impl<S: StateMachine, Q: ?Sized, A> TypedClient<S, Q, A> {
    /// Creates a client. It connects with its first call.
    ///
    /// # Errors
    /// If there is no endpoint, one is invalid, or the certificate cannot be used.
    pub fn new(options: ClientOptions) -> Result<Self, ConnectError> {
        Client::new(options).map(Self::from)
    }

    /// Applies a command exactly once, and returns its response. The call repeats the command through elections and
    /// lost answers, until the deadline. If you drop the future, the command is applied once or not at all.
    ///
    /// The client keeps the sessions for these calls, as [`Client::propose_once`] describes. The call returns no index.
    /// If you need one, put [`ApplyContext::index`](crate::ApplyContext::index) into the response.
    ///
    /// # Errors
    /// See [`ClientError`], whose [`certainty`](ClientError::certainty) says whether the command may have taken effect.
    /// A command is `Invalid` until the cluster has reached its [version](StateMachine::command_version).
    ///
    /// An applied command ends as [`ClientError::AnswerNotKept`] if `S` does not encode or cannot decode its response,
    /// or if a response of more than 16 KiB is lost on its way.
    pub async fn propose_once(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        let command = EncodedCommand::of::<S>(command)?;
        Ok(self.client.decode::<S>(self.client.in_pooled_session(&command).await?)?.1)
    }

    /// Applies the commands in order, each exactly once, and returns their responses in that order. The call repeats
    /// commands through elections and lost answers. A batch may have any length, and fails once none of its commands
    /// has been applied within the client's deadline. At first 256 of them are in flight, and up to 16,384 while they
    /// are applied quickly.
    ///
    /// An outcome is `None` where [`propose_once`](Self::propose_once) would fail with
    /// [`AnswerNotKept`](ClientError::AnswerNotKept). The commands in flight share the 16 KiB for lost responses, or
    /// have 64 bytes each if that is more.
    ///
    /// A batch is not atomic: other commands may come between its own, and it may stop halfway. If you drop the
    /// future, the commands up to some point are applied once, and the others never.
    ///
    /// # Errors
    /// The batch stops at the first command that is refused or whose outcome stays unknown, and [`BatchError`] says
    /// how far it got. [`resume_batch`](Self::resume_batch) goes on from there. A rejection by the state machine is a
    /// response, and stops nothing.
    pub async fn propose_batch(
        &self,
        commands: &[S::Command],
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response, ClientError>> {
        self.client.run_batch::<S>(commands, Batch::new(commands.len(), self.client.timeout())).await
    }

    /// Continues a batch that has stopped, with the same deadline. Pass all its commands again, and its error. No
    /// command is applied twice, and the result covers the whole batch, also the commands whose outcome was unknown.
    ///
    /// The error keeps the batch's session, which expires after ten idle minutes. If you drop the future, the batch
    /// cannot be resumed again. This loop goes on through any outage:
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, client::{ClientError, TypedClient}};
    /// # async fn run<Counter: StateMachine<Command = u64>>(client: TypedClient<Counter>) -> Result<(), ClientError> {
    /// let commands = [1, 2, 3];
    /// let mut result = client.propose_batch(&commands).await;
    /// let outcomes = loop {
    ///     match result {
    ///         Ok(outcomes) => break outcomes,
    ///         Err(stopped) => match stopped.cause {
    ///             ClientError::Unknown { .. } | ClientError::Deadline { .. } => {
    ///                 result = client.resume_batch(&commands, stopped).await;
    ///             }
    ///             refusal => return Err(refusal),
    ///         },
    ///     }
    /// };
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As `propose_batch`, and the new error can be resumed too. Once its cause is [`ClientError::SessionOver`], the
    /// unknown outcomes stay unknown. The cause is `Invalid` if the number of commands differs, or if a clone of the
    /// error was resumed before.
    pub async fn resume_batch(
        &self,
        commands: &[S::Command],
        stopped: BatchError<S::Response, ClientError>,
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response, ClientError>> {
        let batch = Batch::resume(commands.len(), stopped, now())?;
        self.client.run_batch::<S>(commands, batch).await
    }

    /// Applies a command at most once, without a session, and returns its response.
    ///
    /// Each command is a unary call, because it could not be repeated if a stream were cut. So many concurrent ones
    /// cost more than those of [`propose_once`](Self::propose_once). They use only a part of the connection's limit of
    /// concurrent calls, so that reads still get through, and further ones wait at the client.
    ///
    /// A waiting command moves to a stream once half of its deadline has passed and its turn would come too late. That
    /// lets a burst finish in time, at the risk of an unknown outcome if the stream is cut. The command keeps waiting
    /// while the node stalls or is overloaded, since more commands would not help.
    ///
    /// # Errors
    /// As `propose_once`, and [`ClientError::Unknown`] as soon as the outcome of an attempt is lost.
    pub async fn propose(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        Ok(self.propose_indexed(command).await?.1)
    }

    /// As [`propose`](Self::propose), and also returns the command's index in the log. A [`query`](Self::query) with
    /// [`AtLeast(index)`](ReadConsistency::AtLeast) reflects the command on any node.
    ///
    /// # Errors
    /// As `propose`.
    pub async fn propose_indexed(&self, command: &S::Command) -> Result<(LogIndex, S::Response), ClientError> {
        let command = EncodedCommand::of::<S>(command)?;
        self.client.decode::<S>(self.client.replicate(&command, None, &mut self.client.single()).await?)
    }

    /// Opens a session, in which you can ask for the outcome of a command beyond the deadline of one call.
    ///
    /// # Errors
    /// As [`Client::open_session`].
    pub async fn open_session(&self) -> Result<TypedSession<S>, ClientError> {
        let session = self.client.open_session_at(EncodedCommand::SERVICES).await?;
        Ok(TypedSession { session, machine: PhantomData })
    }

    /// Asks any node a query. Returns the answer with the index of the state that it reflects. [`Client::query`] says
    /// how to use it as a long poll.
    ///
    /// # Errors
    /// If no node answered in time. An error of the server's function arrives as [`ClientError::Refused`], as does its
    /// refusal of a query of another type. [`ClientError::Invalid`] means that the answer is not an `A`.
    pub async fn query(&self, query: &Q, consistency: ReadConsistency) -> Result<(LogIndex, A), ClientError>
    where
        Q: Serialize,
        A: DeserializeOwned,
    {
        self.client.query_typed(query, consistency, Encoding::of::<S>()).await
    }

    /// Watches the records of the state machine, at any node. Its host has to call `serve_watches` on its
    /// `ServerBuilder` or `EdgeBuilder`.
    ///
    /// The watcher connects with the first call of [`MachineWatcher::next`], and continues at another node if one is
    /// lost. The deadline of [`ClientOptions`] does not apply. If one command changes a record several times, only the
    /// last change arrives.
    ///
    /// The first state has every command that was acknowledged before, as a linearizable read has.
    ///
    /// If no node has the next changes any more, a watch that began with the state gets a
    /// [`Reset`](super::MachineNews::Reset) and the state again. One that began after an index fails with
    /// [`Compacted`](super::WatchFailure::Compacted).
    ///
    /// The node ends a watch that holds an outdated state and takes no message for 10 s. Reading a few KiB a second
    /// prevents that. A slower caller gets a `Reset`, and the watcher then receives the next state ahead of its caller.
    ///
    /// ```no_run
    /// use conveyor_raft::client::{MachineNews, TypedClient};
    /// use conveyor_raft::{WatchOptions, state_machine::decode_value};
    ///
    /// # use conveyor_raft::StateMachine;
    /// # async fn run<S: StateMachine>(client: TypedClient<S>) -> Result<(), Box<dyn std::error::Error>> {
    /// let prefixes = vec!["/stock/".into()];
    /// let mut watcher = client.watch(WatchOptions { prefixes, ..Default::default() });
    /// loop {
    ///     if let MachineNews::Changes(entry) = watcher.next().await? {
    ///         for change in entry.changes {
    ///             let count: Option<u64> = change.value.as_deref().map(decode_value).transpose()?;
    ///             println!("{} is now {count:?}", change.key);
    ///         }
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, options: WatchOptions) -> MachineWatcher {
        self.client.watch_machine(options)
    }

    /// Also uses the endpoints that the members advertise, as [`Client::follow_members`] describes.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn follow_members(&self) {
        self.client.follow_members();
    }

    /// Closes the sessions that the client keeps, as [`Client::close`] describes. Await this before your program ends.
    pub async fn close(&self) {
        self.client.close().await;
    }

    /// The client below this one, for the status of the cluster and for queries with an encoding of your own.
    pub fn untyped(&self) -> &Client {
        &self.client
    }
}

impl<S: StateMachine, Q: ?Sized, A> From<Client> for TypedClient<S, Q, A> {
    /// Shares the connections and sessions of `client`.
    fn from(client: Client) -> Self {
        Self { client, machine: PhantomData, queries: PhantomData }
    }
}

impl<S, Q: ?Sized, A> Clone for TypedClient<S, Q, A> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), machine: PhantomData, queries: PhantomData }
    }
}

impl<S, Q: ?Sized, A> fmt::Debug for TypedClient<S, Q, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedClient").field(&self.client).finish()
    }
}

/// A [`Session`] for the commands of the state machine `S`, from [`TypedClient::open_session`]. Each of them is applied
/// exactly once. Any number of tasks can share it, and it is kept alive until it is dropped.
pub struct TypedSession<S> {
    session: Session,
    machine: PhantomData<fn() -> S>,
}

impl<S: StateMachine> TypedSession<S> {
    /// Id of the session, which is unique in the cluster.
    pub fn id(&self) -> u64 {
        self.session.id()
    }

    /// Applies a command exactly once, and returns its response.
    ///
    /// # Errors
    /// As [`TypedClient::propose_once`], and [`ClientError::SessionOver`] once the session has expired.
    pub async fn propose(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        Ok(self.number(command).await?.send().await?.1)
    }

    /// Assigns a sequence number to a command, which can then be sent until its outcome is known. The two errors in
    /// this loop come only at the deadline, and a refusal ends it.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, client::{ClientError, TypedClient}};
    /// # async fn run<Counter: StateMachine<Command = u64>>(client: TypedClient<Counter>) -> Result<(), ClientError> {
    /// let session = client.open_session().await?;
    /// let mut command = session.number(&1).await?;
    /// let (index, total) = loop {
    ///     match command.send().await {
    ///         Err(ClientError::Unknown { .. } | ClientError::Deadline { .. }) => {}
    ///         outcome => break outcome?,
    ///     }
    /// };
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the command cannot be encoded, or too many commands of the session are in flight until the deadline.
    pub async fn number(&self, command: &S::Command) -> Result<NumberedCommand<'_, S>, ClientError> {
        let command = EncodedCommand::of::<S>(command)?;
        Ok(NumberedCommand(SequencedCommand::new(&self.session, command).await?, PhantomData))
    }

    /// Closes the session, and discards what the cluster remembers of it.
    ///
    /// # Errors
    /// As [`Session::close`].
    pub async fn close(self) -> Result<(), ClientError> {
        self.session.close().await
    }
}

impl<S> fmt::Debug for TypedSession<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedSession").field(&self.session).finish()
    }
}
