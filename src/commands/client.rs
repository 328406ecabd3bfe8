//! Connections and errors of the commands that call a cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::client::settings::ClientSettings;
use crate::client::{ClientError, ClientOptions};
use crate::commands::identity::CompanyArgs;
use crate::commands::output::{self, FormatArgs, note, say};
use crate::grpc::{ConnectError, EdgeFiles, EdgeIdentity, certainty, connect, detail};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::member_status::Answer;
use crate::proto::{
    BackupFailed, Certainty, MembershipRequest, MembershipResponse, NotLeader, StatusOfAllRequest, StatusOfAllResponse,
    StatusRequest, StatusResponse,
};
use crate::server::failure::{Exit, Failure};
use crate::server::units::Unit;

/// How long each step may take that looks for the cause of a failure.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// Endpoints and credentials.
#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// Client address of a node: https://HOST:PORT, http://HOST:PORT for a listener without TLS, or unix:PATH.
    /// Several, separated by commas, are tried in order
    #[arg(
        short,
        long = "endpoint",
        value_name = "URL",
        value_delimiter = ',',
        required_unless_present = "config",
        env = "CONVEYOR_RAFT_ENDPOINT"
    )]
    endpoints: Vec<String>,

    /// CA bundle of clients and servers (PEM)
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_CA")]
    ca: Option<PathBuf>,

    /// Client certificate (PEM)
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_CERT")]
    cert: Option<PathBuf>,

    /// Private key of the client certificate (PEM); must be readable by its owner only
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_KEY")]
    key: Option<PathBuf>,

    /// Revocation lists of those CAs (PEM), if they are not in client-ca.crl beside --ca
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_CRL")]
    crl: Option<PathBuf>,

    /// Directory that `certs init` made, in place of --ca, --cert, --key and --crl
    #[arg(long, value_name = "DIR")]
    certs: Option<PathBuf>,

    /// Client settings (TOML) for what the flags leave out: endpoints (a list), ca, cert, key, crl, and the flags for
    /// a company's certificates, as in company_ca. Paths are relative to the file, except in unix: endpoints
    #[arg(short, long, value_name = "FILE", env = "CONVEYOR_RAFT_CLIENT_CONFIG")]
    config: Option<PathBuf>,

    /// Timeout of a call, in seconds or with a unit as in 30s; by default 5 s, at most 60 s
    #[arg(long, value_name = "SECONDS", value_parser = Unit::Seconds.within(1..=60))]
    pub(crate) timeout: Option<u64>,

    #[command(flatten)]
    format: FormatArgs,

    #[command(flatten)]
    company: CompanyArgs,
}

/// Endpoints and credentials.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) options: ClientOptions,
    /// Whether `--timeout` was given. It then also limits what may take long.
    pub(crate) has_own_timeout: bool,
    /// Finds and follows the leader.
    pub(crate) cluster: crate::client::Client,
    pub(crate) json: bool,
}

/// A connection to a node, and the members as that node knows them.
pub(crate) struct Reached {
    pub(crate) endpoint: String,
    pub(crate) channel: Channel,
    pub(crate) view: MembershipResponse,
}

impl Client {
    pub(crate) fn new(args: ClientArgs) -> Result<Self, Failure> {
        Self::forwarding(args, false)
    }

    /// Creates a client whose commands are forwarded by followers if `forward` is set.
    pub(crate) fn forwarding(args: ClientArgs, forward: bool) -> Result<Self, Failure> {
        let file = match &args.config {
            Some(path) => ClientSettings::read(path)?,
            None => ClientSettings::default(),
        };
        let settings = args.company.over(ClientSettings {
            endpoints: if args.endpoints.is_empty() { file.endpoints } else { args.endpoints },
            ca: args.ca.or(file.ca),
            cert: args.cert.or(file.cert),
            key: args.key.or(file.key),
            crl: args.crl.or(file.crl),
            ..file
        });

        let files = match args.certs {
            Some(dir) => Some(EdgeFiles {
                ca: dir.join("client-ca.pem"),
                cert: dir.join("clients/operator.pem"),
                key: dir.join("clients/operator.key"),
                crl: None,
            }),
            None => settings.own_files().map_err(|error| Failure::new(format!("{error}; or use --certs")))?,
        };
        let identity = settings.identity(files)?;

        let options = ClientOptions::new(settings.endpoints, identity);
        let deadline = args.timeout.map_or(options.deadline, Duration::from_secs);
        let client = Self::of(ClientOptions { deadline, forward, ..options }, args.format.json())?;
        Ok(Self { has_own_timeout: args.timeout.is_some(), ..client })
    }

    pub(crate) fn of(options: ClientOptions, json: bool) -> Result<Self, Failure> {
        Ok(Self { cluster: crate::client::Client::new(options.clone())?, options, has_own_timeout: false, json })
    }

    /// Closes the connections of `cluster`, which opens new ones if it is used again.
    pub(crate) fn disconnect(&mut self) -> Result<(), Failure> {
        self.cluster = crate::client::Client::new(self.options.clone())?;
        Ok(())
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.options.endpoints
    }

    pub(crate) async fn channel(&self, endpoint: &str) -> Result<Channel, Failure> {
        self.channel_as(endpoint, self.options.identity.as_ref()).await
    }

    pub(crate) async fn channel_as(&self, endpoint: &str, identity: Option<&EdgeIdentity>) -> Result<Channel, Failure> {
        let connected = timeout(self.timeout(), connect(endpoint, identity)).await.map_err(|_| {
            let why = format!("cannot reach {endpoint}: it does not answer in time");
            Failure::new(why).with(Exit::Unavailable)
        })?;
        connected.map_err(|error| {
            let exit = match &error {
                ConnectError::Certificate { .. } => Exit::Denied,
                ConnectError::Unreachable { .. } => Exit::Unavailable,
                _ => Exit::Failed,
            };
            Failure::from(error).with(exit)
        })
    }

    /// Connects to an endpoint, and asks it for the members.
    pub(crate) async fn reach(&self, endpoint: &str) -> Result<Reached, Failure> {
        self.reach_over(endpoint, self.channel(endpoint).await?).await
    }

    /// The same over a connection that is open already.
    pub(crate) async fn reach_over(&self, endpoint: &str, channel: Channel) -> Result<Reached, Failure> {
        let request = self.request(MembershipRequest {});
        let view = read(ClusterClient::new(channel.clone()).membership(request).await)?;
        Ok(Reached { endpoint: endpoint.to_owned(), channel, view })
    }

    /// A connection to the first endpoint that answers.
    pub(crate) async fn any(&self) -> Result<Channel, Failure> {
        fail_over(self.endpoints(), |_| true, async |endpoint| self.channel(endpoint).await).await
    }

    /// Makes a call that is safe to repeat at one endpoint after the other, until a node can serve it.
    pub(crate) async fn at_any<T>(&self, call: impl AsyncFn(Channel) -> Result<T, Failure>) -> Result<T, Failure> {
        let goes_on = |exit| matches!(exit, Exit::Unavailable | Exit::Unknown);
        fail_over(self.endpoints(), goes_on, async |endpoint| call(self.channel(endpoint).await?).await).await
    }

    /// The failure of a call that followed a hint to the leader. The role that a unix socket gives ends at its node, so
    /// a refusal by the leader would otherwise look like one by that socket.
    pub(crate) async fn failure_at_leader(&self, error: ClientError) -> Failure {
        let found_no_leader = matches!(error, ClientError::Deadline { .. });
        let failed = failure(error);
        if found_no_leader && let Some(why) = self.why_leader_is_out_of_reach().await {
            return Failure::new(why).with(Exit::Unavailable);
        }

        if failed.exit() == Exit::Denied
            && self.endpoints().iter().all(|endpoint| endpoint.starts_with("unix:"))
            && let Ok(status) = self.at_any(async |node| self.status(node).await).await
            && ![0, status.node_id].contains(&status.leader_id)
        {
            let node = status.node_id;
            let leader = status.leader_id;
            let why = format!(
                "this call needs the leader, and the socket of node {node} gives no role there: \
                 run it at the operator socket of node {leader} ({failed})"
            );
            return Failure::new(why).with(Exit::Denied);
        }
        failed
    }

    /// Explains a cluster that has a leader whose address is of no use from here, as behind a port-forward.
    pub(crate) async fn why_leader_is_out_of_reach(&self) -> Option<String> {
        let asked = self.at_any(async |node| self.status(node).await);
        let status = timeout(DIAGNOSIS_TIMEOUT, asked).await.ok()?.ok()?;
        let leader = status.peers.iter().find(|peer| peer.node_id == status.leader_id)?;

        // A follower also names a leader that has just died or is frozen.
        let asked = self.at_any(async |node| self.status_of_all(node).await);
        let all = timeout(DIAGNOSIS_TIMEOUT, asked).await.ok()?.ok()?;
        let relayed = all.nodes.iter().find(|member| member.node_id == leader.node_id)?;
        if !matches!(relayed.answer, Some(Answer::Status(_))) {
            return None;
        }

        let address = &status.leader_endpoint;
        let why = if address.is_empty() {
            "has no address for clients".to_owned()
        } else {
            let answer = timeout(DIAGNOSIS_TIMEOUT, self.reach(address)).await;
            if matches!(answer, Ok(Ok(node)) if node.view.node_id == leader.node_id) {
                return None;
            }
            format!("cannot be reached from here at {address}")
        };

        let node = leader.node_id;
        Some(format!(
            "this call needs the leader, node {node}, which {why}: forward a port to node {node}, or run the command \
             on its machine"
        ))
    }

    /// Calls every endpoint and prints each response, as JSON or by `text`.
    ///
    /// # Errors
    /// Names the endpoints that failed; the reasons are printed to standard error.
    pub(crate) async fn ask_each<T: Serialize>(
        &self,
        wanted: &str,
        ask: impl AsyncFn(Channel) -> Result<T, Failure>,
        text: impl Fn(&str, &T),
    ) -> Result<(), Failure> {
        let mut failed = Vec::new();
        let mut exit = Exit::Failed;

        for endpoint in self.endpoints() {
            let asked = async { ask(self.channel(endpoint).await?).await };
            match asked.await {
                Ok(answer) => self.print(&answer, |answer| text(endpoint, answer))?,
                Err(failure) => {
                    note!("{endpoint}: {failure}");
                    failed.push(endpoint.as_str());
                    if exit != Exit::Unknown {
                        exit = failure.exit();
                    }
                }
            }
        }

        if failed.is_empty() {
            return Ok(());
        }
        let failed = failed.join(", ");
        Err(Failure::new(format!("no {wanted} from {failed}")).with(exit))
    }

    /// Prints a response, as JSON or by `text`.
    pub(crate) fn print<T: Serialize>(&self, answer: &T, text: impl FnOnce(&T)) -> Result<(), Failure> {
        if self.json {
            say!("{}", output::json(answer)?)
        } else {
            text(answer)
        }
        Ok(())
    }

    pub(crate) async fn status(&self, node: Channel) -> Result<StatusResponse, Failure> {
        read(ClusterClient::new(node).status(self.request(StatusRequest {})).await)
    }

    /// Has a node ask all members for their status.
    pub(crate) async fn status_of_all(&self, node: Channel) -> Result<StatusOfAllResponse, Failure> {
        let request = self.request(StatusOfAllRequest {});
        read(ClusterClient::new(node).status_of_all(request).await)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.options.deadline
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout());
        request
    }
}

/// Makes an attempt at one endpoint after the other, while it fails with an exit code after which it `goes_on`.
///
/// Unlike the library's client, this tries each endpoint once and sends no pings. So a command fails at once if no node
/// listens, and no proxy cuts a slow call.
pub(crate) async fn fail_over<T>(
    endpoints: &[String],
    goes_on: fn(Exit) -> bool,
    mut attempt: impl AsyncFnMut(&str) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut last = Failure::new("no endpoint given");
    for endpoint in endpoints {
        let failure = match attempt(endpoint).await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };

        let is_final = !goes_on(failure.exit());
        // An attempt with an unknown outcome may still take effect, whatever later ones say.
        last = match last.exit() {
            Exit::Unknown => Failure::new(format!("{last}; then {failure}")).with(Exit::Unknown),
            _ => failure,
        };
        if is_final {
            break;
        }
    }
    Err(last)
}

/// The failure of a call of the library's client that changes nothing of the state, such as a read.
pub(crate) fn unanswered(error: ClientError) -> Failure {
    match error {
        ClientError::Refused(status) => unread(&status),
        error => failure(error),
    }
}

/// The first of several failures, unless the outcome of a later one is unknown.
pub(crate) fn gravest(failures: Vec<Failure>) -> Result<(), Failure> {
    let is_certain = |failure: &Failure| failure.exit() != Exit::Unknown;
    failures.into_iter().min_by_key(is_certain).map_or(Ok(()), Err)
}

/// The failure of a run that has applied so many commands. A script repeats the whole run after [`Exit::Unavailable`],
/// and would apply them twice.
pub(crate) fn after_applying(applied: u64, failure: Failure) -> Failure {
    if applied == 0 || failure.exit() != Exit::Unavailable {
        return failure;
    }
    Failure::new(format!("applied: {applied}; then {failure}")).with(Exit::Unknown)
}

/// The failure of a change that the library's client was to make.
pub(crate) fn failure(error: ClientError) -> Failure {
    match error {
        ClientError::Refused(status) => failure_of(&status),
        error => {
            let exit = match &error {
                ClientError::Deadline { .. } | ClientError::PagesGone { .. } => Exit::Unavailable,
                ClientError::Certificate { .. } => Exit::Denied,
                error if may_have_effect(error.certainty()) => Exit::Unknown,
                _ => Exit::Failed,
            };
            // The last error alone says little about why there is no leader.
            let more = match &error {
                ClientError::Deadline { .. } => "; `status --all` shows who answers and who leads",
                _ => "",
            };
            Failure::new(format!("{error}{more}")).with(exit)
        }
    }
}

pub(crate) fn may_have_effect(certainty: Certainty) -> bool {
    !matches!(certainty, Certainty::NotApplied | Certainty::NoEffect)
}

/// The exit code for the status of a change. Its gRPC code alone proves nothing, since a proxy may have made it.
fn exit_of(status: &Status) -> Exit {
    match may_have_effect(certainty(status)) {
        true => Exit::Unknown,
        false => exit_without_effect(status),
    }
}

/// The exit code for the status of a call that has changed nothing.
fn exit_without_effect(status: &Status) -> Exit {
    if let Some(failed) = detail::<BackupFailed>(status) {
        return match failed.retryable {
            true => Exit::Unavailable,
            false => Exit::Failed,
        };
    }
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => Exit::Denied,
        // Without details the connection broke, for which tonic uses any of these codes.
        Code::Internal if !status.details().is_empty() => Exit::Failed,
        Code::Unavailable
        | Code::ResourceExhausted
        | Code::DeadlineExceeded
        | Code::Unknown
        | Code::Cancelled
        | Code::Internal => Exit::Unavailable,
        // A proxy's page 404 may come while its node is away.
        Code::Unimplemented if certainty(status) == Certainty::Unknown => Exit::Unavailable,
        _ if is_error_page(status) => Exit::Unavailable,
        _ => Exit::Failed,
    }
}

/// Whether a proxy has lost its node, and returns another node's refusal of its request for an error page.
fn is_error_page(status: &Status) -> bool {
    status.code() == Code::InvalidArgument && status.metadata().contains_key("allow")
}

/// The response of a call.
pub(crate) fn answer<T>(called: Result<Response<T>, Status>) -> Result<T, Failure> {
    Ok(called.map_err(|status| failure_of(&status))?.into_inner())
}

/// The response of a read.
pub(crate) fn read<T>(called: Result<Response<T>, Status>) -> Result<T, Failure> {
    Ok(called.map_err(|status| unread(&status))?.into_inner())
}

/// The failure of a read, which can always be repeated.
pub(crate) fn unread(status: &Status) -> Failure {
    Failure::new(text_of(status)).with(exit_without_effect(status))
}

/// The failure of a change.
pub(crate) fn failure_of(status: &Status) -> Failure {
    let mut text = text_of(status);
    let exit = exit_of(status);
    // The text may read like a refusal.
    if exit == Exit::Unknown && !text.contains("unknown") {
        text.push_str("; the outcome is unknown");
    }
    Failure::new(text).with(exit)
}

/// The message of a status, including the leader's endpoint if the status has it.
fn text_of(status: &Status) -> String {
    let text = match status.message() {
        _ if is_error_page(status) => "a proxy has answered with its error page".to_owned(),
        "" => status.code().description().to_owned(),
        // The error of a plain connection to a port with TLS, which never gets as far as a response's body.
        text if text.starts_with("h2 protocol error") && !text.contains("reading a body") => {
            format!("{text}; if the port uses TLS, write https:// and give certificates")
        }
        text => text.to_owned(),
    };
    match detail::<NotLeader>(status) {
        Some(hint) if !hint.leader_endpoint.is_empty() && !text.contains(&hint.leader_endpoint) => {
            format!("{text}; the leader is at {}", hint.leader_endpoint)
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_tell_scripts_what_to_do() {
        let of = |code| exit_of(&Status::new(code, "why"));
        assert_eq!(of(Code::PermissionDenied), Exit::Denied);
        assert_eq!(of(Code::Unauthenticated), Exit::Denied);
        // Without details the connection may have broken after the effect.
        for code in [Code::Unavailable, Code::ResourceExhausted, Code::Internal] {
            assert_eq!(of(code), Exit::Unknown, "{code:?}");
            assert_eq!(unread(&Status::new(code, "why")).exit(), Exit::Unavailable);
        }
        assert_eq!(of(Code::DeadlineExceeded), Exit::Unknown);
        assert_eq!(of(Code::InvalidArgument), Exit::Failed);
        let late = ClientError::Deadline { why: String::new() };
        assert_eq!(failure(late).exit(), Exit::Unavailable);
        let unknown = ClientError::Unknown { why: String::new() };
        assert_eq!(failure(unknown).exit(), Exit::Unknown);
        assert_eq!(failure(ClientError::AnswerNotKept).exit(), Exit::Unknown);
    }

    #[test]
    fn only_a_call_without_a_response_gets_the_hint_about_tls() {
        let is_hinted = |text| text_of(&Status::internal(text)).contains("https://");
        assert!(is_hinted("h2 protocol error: http2 error"));
        assert!(!is_hinted("h2 protocol error: error reading a body from connection"));
    }

    #[test]
    fn a_run_that_has_applied_commands_does_not_ask_to_be_repeated() {
        let after = |applied, exit| after_applying(applied, Failure::new("why").with(exit)).exit();
        assert_eq!(after(0, Exit::Unavailable), Exit::Unavailable);
        assert_eq!(after(1, Exit::Unavailable), Exit::Unknown);
        assert_eq!(after(1, Exit::Denied), Exit::Denied);
    }
}
