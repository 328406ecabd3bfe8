//! A service with a serde state, called from a shell: `propose --serde`, `query`, `wal dump` and unknown fields.

#[path = "../../examples/service.rs"]
#[allow(dead_code, reason = "only its state is used")]
mod example;
#[path = "../../examples/upgrade/v1.rs"]
mod v1;
#[path = "../../examples/upgrade/v2.rs"]
mod v2;

use std::assert_matches;
use std::collections::{BTreeMap, HashMap};
use std::ffi::CString;
use std::fs::{self, File};
use std::process::{Command, ExitCode, Output};

use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, ReadConsistency, SerdeStateMachine, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common;
use crate::common::processes::{BINARY, Running, Site, TIMEOUT, run, stderr, stdout};
use crate::common::test_tier::by_tier;
use crate::common::typed::Typed;
use crate::support::client::{Caller, library, operator};
use crate::support::metrics::until;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    numbers: Vec<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Append(u64),
    Set { to: u64, only_if: Option<u64> },
    Clear,
    Forbidden,
    Echo(Box<Unusual>),
    Several(Vec<Change>),
    Tagged(Vec<Tagged>),
    Flat(Flat),
}

/// What JSON cannot express without tags.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Unusual {
    bytes: CString,
    widest: u64,
    wide: (u128, i128, u128),
    by_pair: BTreeMap<(u8, bool), Option<u8>>,
    by_name: BTreeMap<String, Vec<u8>>,
    floats: (f32, f64, f64),
}

/// Serde reads this type and the next through a buffer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Put {
        #[serde(alias = "name")]
        key: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<u64>,
        #[serde(default)]
        limits: Limits,
    },
    Nothing,
}

#[derive(Debug, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    limits: Limits,
    labels: HashMap<String, u8>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Limits {
    most: Option<u64>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Response {
    Count(usize),
    Text(String),
}

impl SerdeStateMachine for Store {
    type Command = Change;
    type Response = Response;

    fn apply(&mut self, _: &ApplyContext, change: Change) -> Response {
        match change {
            Change::Append(number) => self.numbers.push(number),
            Change::Set { to, only_if } if only_if.is_none_or(|old| self.numbers == [old]) => {
                self.numbers = vec![to];
            }
            Change::Clear => self.numbers.clear(),
            Change::Echo(unusual) => return Response::Text(format!("{unusual:?}")),
            _ => {}
        }
        Response::Count(self.numbers.len())
    }
}

fn unusual() -> Unusual {
    Unusual {
        bytes: c"\xff\x01".into(),
        widest: u64::MAX,
        wide: (u128::MAX, i128::MIN, 7),
        by_pair: [((1, true), None)].into(),
        by_name: [("$bytes".to_owned(), Vec::new())].into(),
        floats: (0.1, f64::NEG_INFINITY, 1e300),
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum Answer {
    Numbers(Vec<u64>),
    Unusual(Box<Unusual>),
    Nested(Value),
}

fn service() -> ServerBuilder<InMemory<Store>> {
    let builder = ServerBuilder::new(InMemory::<Store>::default);
    let builder = builder.authorize(|_, change| match change {
        Change::Forbidden => Err("not for clients".to_owned()),
        _ => Ok(()),
    });
    builder.typed_queries(|store, query: String| {
        Ok(match query.as_str() {
            "unusual" => Answer::Unusual(unusual().into()),
            "deep" => Answer::Nested((0..200).fold(Value::Null, |inner, _| json!([inner]))),
            _ => Answer::Numbers(store.numbers.clone()),
        })
    })
}

/// Runs the test's own program as the nodes of `site`. In such a process it serves, and returns `None`.
fn start<S: StateMachine>(nodes: u64, host: fn() -> ServerBuilder<S>) -> Option<(Site, Vec<Running>)> {
    const SETTINGS: &str = "CONVEYOR_TEST_SHELL_SETTINGS";
    if let Ok(settings) = std::env::var(SETTINGS) {
        let code = host().run_with(["serve", "--config", &settings]);
        assert_eq!(code, ExitCode::SUCCESS);
        return None;
    }
    let site = Site::new(nodes);
    crate::callers::give_session_secret(&site);
    let test = std::thread::current();
    let running = (1..=nodes).map(|node| {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--exact", test.name().expect("a test"), "--nocapture"]);
        site.spawn(command.env(SETTINGS, site.config(node)), node)
    });
    let running = running.collect();
    Some((site, running))
}

fn program(site: &Site, args: &[&str]) -> Command {
    let endpoints: Vec<_> = (1..=site.ports.len() as u64).map(|node| site.endpoint(node)).collect();
    let mut command = Command::new(BINARY);
    command.args(args).current_dir(&site.dir);
    command.args(["--certs", "certs", "--timeout", "30", "-e", &endpoints.join(",")]);
    command
}

fn call(site: &Site, args: &[&str]) -> Output {
    program(site, args).output().expect("the program runs")
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

fn query(site: &Site, query: &str) -> Value {
    let output = call(site, &["query", &json!(query).to_string()]);
    assert!(output.status.success(), "{}", stderr(&output));
    json_lines(&stdout(&output)).remove(0)
}

/// The exit code, and a line for each command.
fn propose(site: &Site, args: &[&str]) -> (Option<i32>, Vec<Value>) {
    let output = call(site, &[&["propose", "--serde", "--json", "--keep-going"], args].concat());
    eprint!("{}", stderr(&output));
    (output.status.code(), json_lines(&stdout(&output)))
}

#[test]
fn values_that_json_lacks_survive_in_both_directions() {
    let _guard = common::waiting_guard();
    let Some((site, _nodes)) = start(1, service) else {
        return;
    };
    let shown = query(&site, "unusual");
    let mut expected = json!({
        "bytes": { "$bytes": "/wE=" },
        "widest": u64::MAX,
        "wide": [
            { "$bytes": "/////////////////////w==" },
            { "$bytes": "gAAAAAAAAAAAAAAAAAAAAA==" },
            { "$bytes": "AAAAAAAAAAAAAAAAAAAABw==" },
        ],
        "by_pair": { "$map": [[[1, true], null]] },
        "by_name": { "$map": [["$bytes", []]] },
        "floats": [0.1, { "$float": "-inf" }, { "$float": "1e300" }],
    });
    assert_eq!(shown, expected);
    let echo = |value: &Value| json!({ "Echo": value }).to_string();
    let wide = [u128::MAX.to_string(), i128::MIN.to_string(), 7.to_string()];
    expected["wide"] = wide.iter().map(|digits| json!({ "$integer": digits })).collect();
    let (code, lines) = propose(&site, &[&echo(&shown), &echo(&expected)]);
    assert_eq!((code, lines.len()), (Some(0), 2));
    for line in &lines {
        assert_eq!(line["response"], format!("{:?}", unusual()));
    }

    let data = site.path("data-1").display().to_string();
    let dumped = json_lines(&stdout(&run(&["wal", "dump", &data, "--json"])));
    let commands: Vec<_> = dumped.iter().filter_map(|item| item.get("command")).collect();
    assert_eq!(commands, [&json!({ "Echo": shown }); 2]);
    assert!(stdout(&run(&["wal", "dump", &data])).contains(r#"  {"Echo":{"#));

    // A response of this size comes in parts.
    let name = "long".repeat(100_000);
    expected["by_name"] = json!({ &name: [] });
    fs::write(site.path("input"), echo(&expected)).expect("written");
    let (_, lines) = propose(&site, &["--file", "input"]);
    assert!(lines[0]["response"].as_str().is_some_and(|text| text.contains(&name)));

    let deep = format!("{{\"Several\":{}{}}}", "[".repeat(200), "]".repeat(200));
    for (command, why) in [
        (r#"{"Append":18446744073709551616}"#, "too large for an integer of 64 bits"),
        (r#"{"Append":-9223372036854775809}"#, "too large for an integer of 64 bits"),
        (r#"{"Append":{"$integer":"1e3"}}"#, "\"$integer\" needs an integer"),
        (r#"{"Append":{"$bytes":"?"}}"#, "\"$bytes\" needs a string in base64"),
        (r#"{"Append":{"$map":[[1]]}}"#, "\"$map\" needs an array of pairs"),
        (r#"["Clear",{"Append":1}]"#, "taken as one command"),
        (r#"{"Append":{"a":1,"a":2}}"#, "in one object twice"),
        (&deep, "recursion limit"),
    ] {
        let (code, lines) = propose(&site, &[command]);
        assert_eq!((code, &lines[0]["outcome"]), (Some(1), &json!("invalid")));
        assert!(lines[0]["why"].as_str().is_some_and(|text| text.contains(why)), "{lines:?}");
    }
    for (query, why) in [("\"deep\"", "depth limit"), ("colour", "needs its quotes"), ("-5", "expected a string")] {
        let output = call(&site, &["query", query]);
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr(&output).contains(why), "{}", stderr(&output));
    }
}

#[test]
fn refused_commands_cost_no_others_and_set_the_exit_code() {
    let _guard = common::waiting_guard();
    let Some((site, mut nodes)) = start(1, || service().allow_unknown_fields()) else {
        return;
    };
    let commands = [r#"{"Append":1}"#, r#""Unheard""#, r#"{"Append":2}"#, r#""Forbidden""#, r#"{"Append":3}"#];
    let (code, lines) = propose(&site, &commands);
    let outcomes: Vec<_> = lines.iter().map(|line| &line["outcome"]).collect();
    assert_eq!(outcomes, ["applied", "invalid", "applied", "denied", "applied"]);
    assert_eq!((code, &lines[4]["response"]), (Some(4), &json!(3)));
    let many = [&[r#""Unheard""#; 150][..], &[r#"{"Several":[]}"#]].concat();
    let (code, last) = propose(&site, &many);
    assert_eq!((code, &last[150]["response"]), (Some(1), &json!(3)));
    let index = lines[4]["index"].to_string();
    let read = call(&site, &["query", "\"all\"", "--at-least", &index, "--json"]);
    assert_eq!(json_lines(&stdout(&read))[0]["answer"], json!([1, 2, 3]));

    // This host allows unknown fields, and so drops them.
    let (code, _) = propose(&site, &[r#"{"Set":{"to":9,"onlyIf":0}}"#]);
    assert_eq!((code, query(&site, "all")), (Some(0), json!([9])));
    let without_flag = call(&site, &["propose", r#"{"Append":1}"#]);
    assert!(stderr(&without_flag).contains("give --serde"));

    assert!(nodes.remove(0).terminate().success());
    let mut recover = Command::new(BINARY);
    recover.args(["recover", "--dry-run"]).arg(site.path("data-1"));
    let refused = recover.output().expect("the program runs");
    assert_eq!(refused.status.code(), Some(1));
    assert!(stderr(&refused).contains("with that service's program"), "{refused:?}");
}

#[tokio::test]
async fn what_is_applied_or_asked_is_what_was_typed() {
    #[derive(Serialize, Deserialize)]
    enum Question {
        Count,
        Double { amount: u128 },
    }
    let _guard = common::waiting_guard();
    let host = || {
        service().typed_queries(|store, question| match question {
            Question::Count => Ok(store.numbers.len().to_string()),
            Question::Double { amount } => Ok(amount.wrapping_mul(2).to_string()),
        })
    };
    let Some((site, _nodes)) = start(1, host) else {
        return;
    };
    let mut negative = json!({ "bytes": "", "widest": 0, "by_pair": {}, "by_name": {} });
    negative["floats"] = json!([0, 0, 0]);
    negative["wide"] = json!([-1, 0, 0]);
    let negative = json!({ "Echo": negative }).to_string();
    let refused = [
        ("2", "expected variant"),
        (r#"{"Several":["Clear",2]}"#, "expected variant"),
        (&negative, "`-1`, expected u128 (at `Echo.wide`)"),
        (r#"{"Append":"1"}"#, r#"string "1", expected u64"#),
        ("{\"Append\":\"\n\"Clear\"\n\"}", "line end"),
        ("", "no command"),
    ];
    let mut commands = vec!["# the first\n{\"Append\":1}"];
    commands.extend(refused.map(|(command, _)| command));
    let (code, lines) = propose(&site, &commands);
    assert_eq!((code, lines.len()), (Some(1), commands.len()));
    for (line, (_, cause)) in lines[1..].iter().zip(refused) {
        let why = line["why"].as_str();
        assert!(why.is_some_and(|why| why.contains(cause)), "{line}");
    }
    assert_eq!(query(&site, "Count"), "1");
    for (question, cause) in [
        ("0", "expected variant"),
        (r#"{"Double":{"amount":-1}}"#, "expected u128"),
        (r#"{"Double":{"amount":1,"amount":2}}"#, "twice"),
    ] {
        let output = call(&site, &["query", question]);
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr(&output).contains(cause), "{}", stderr(&output));
    }

    // Other clients may still name a variant by its number.
    let client = library(&site, TIMEOUT);
    client.propose_bytes([2]).await.expect("it is `Clear`");
    let count = client.typed_query::<String>(&0, ReadConsistency::Linearizable);
    assert_eq!(count.await.expect("it is `Count`").1, "0");
}

#[test]
fn tuples_are_commands_however_the_file_is_laid_out() {
    let _guard = common::waiting_guard();
    let host = || ServerBuilder::new(InMemory::<example::Map>::default);
    let Some((site, _nodes)) = start(1, host) else {
        return;
    };
    let layouts: [fn(Value, Value) -> String; 6] = [
        |first, second| format!("{first}\n{second}"),
        |first, second| format!("\u{feff}# two\r\n {first}\r\n\r\n{second}\r\n"),
        |first, second| format!("{first:#}\n{second:#}\n"),
        |first, second| format!("{first:#}\n{second:#}\n").replace("  ", ""),
        |first, second| json!([first, second]).to_string(),
        |first, second| format!("{:#}", json!([first, second])),
    ];
    for (number, layout) in layouts.into_iter().enumerate() {
        let key = number.to_string();
        let text = layout(json!([key, "é ]"]), json!([key, "b"]));
        fs::write(site.path("input"), &text).expect("written");
        let (code, lines) = propose(&site, &["--file", "input"]);
        let responses: Vec<_> = lines.iter().map(|line| line.get("response")).collect();
        assert_eq!(responses, [Some(&Value::Null), Some(&json!("é ]"))], "{text}");
        assert_eq!(code, Some(0));
    }
}

#[tokio::test]
async fn unknown_fields_are_refused_by_default_whatever_their_value() {
    let _guard = common::waiting_guard();
    let Some((site, _nodes)) = start(1, service) else {
        return;
    };
    let put = json!({ "type": "Put", "name": "a", "ttl": null });
    let mut long_list = vec![put.clone(); 50];
    long_list.push(json!({ "type": "Put", "key": "a", "tll": 0 }));
    let refused = [
        (json!({ "Set": { "to": 9, "onlyIf": 0 } }), "unknown field `Set.onlyIf`"),
        (json!({ "Set": { "to": 9, "onlyIf": null } }), "unknown field `Set.onlyIf`"),
        (json!({ "Set": { "to": "9" } }), "(at `Set.to`)"),
        (json!({ "Several": ["Clear", { "Set": { "to": 9, "if": {} } }] }), "`Several.Set.if`"),
        (json!({ "Tagged": [{ "type": "Nothing", "key": "" }] }), "`Tagged.key`"),
        (json!({ "Tagged": [{ "type": "Put", "key": "a", "most": 0 }] }), "`Tagged.most`"),
        (json!({ "Tagged": [{ "type": "Put", "key": "a", "limits": { "max": 0 } }] }), "`Tagged.limits.max`"),
        (json!({ "Tagged": long_list }), "`Tagged.tll`"),
        (json!({ "Flat": { "labels": { "a": 1, "b": 2, "c": 3 }, "mots": 0 } }), "`Flat.mots`"),
        (
            (0..30).fold(json!({ "Set": { "to": 9, "deep": 0 } }), |inner, _| json!({ "Several": [inner] })),
            "Several.Set.deep`",
        ),
    ];
    let accepted = [
        json!({ "Set": { "to": 1 } }),
        json!({ "Set": { "to": 2, "only_if": 1 } }),
        json!({ "Tagged": [put, { "type": "Nothing" }] }),
        json!({ "Flat": { "labels": { "any": 0, "name": 0 }, "most": 0 } }),
    ];
    let all = accepted.iter().chain(refused.iter().map(|(command, _)| command));
    let all: Vec<_> = all.map(Value::to_string).collect();
    let (code, lines) = propose(&site, &all.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!((code, lines.len()), (Some(1), all.len()));
    let (first, rest) = lines.split_at(accepted.len());
    assert!(first.iter().all(|line| line["outcome"] == "applied"), "{first:?}");
    for (line, (_, why)) in rest.iter().zip(refused) {
        assert!(line["why"].as_str().is_some_and(|text| text.contains(why)), "{why}: {line}");
    }

    let misspelt = b"\x81\xa3Set\x82\xa2to\x09\xa6onlyIf\x00";
    let single = library(&site, TIMEOUT).propose_bytes(*misspelt).await;
    assert_matches!(&single, Err(ClientError::Invalid { why, .. }) if why.contains("onlyIf"));
    assert_eq!(query(&site, "all"), json!([2]));
    // Entries of the log are decoded without the check.
    InMemory::<Store>::decode(misspelt).expect("lenient");
}

#[tokio::test]
async fn refusing_unknown_fields_does_not_disturb_a_held_upgrade() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let old = |node| {
        let builder = ServerBuilder::new(InMemory::<v1::Queue>::default);
        builder.settings_file(site.config(node)).start()
    };
    let new = ServerBuilder::new(InMemory::<v2::Queue>::default);
    let new = new.node_options(|node| node.hold_upgrades(true));
    let started = tokio::try_join!(old(1), old(2), new.settings_file(site.config(3)).start());
    let (first, second, third) = started.expect("started");
    let [at_old, at_new] = [1, 3].map(|node| {
        let mut options = ClientOptions::new([site.endpoint(node)], Some(operator(&site)));
        options.deadline = TIMEOUT;
        options.forward = true;
        Client::new(options).expect("a client")
    });
    let push = async |client: &Client, urgent| {
        let job = "job".to_owned();
        let command = v2::Command::Push { job, urgent };
        client.propose_once_to::<InMemory<v2::Queue>>(&command).await
    };
    // The new node writes the new field into the log, which the old ones apply.
    push(&at_new, false).await.expect("applied");
    // Concurrent commands share a stream.
    for _ in 0..3 {
        let pushes = (0..10).map(|_| push(&at_old, false));
        futures_util::future::try_join_all(pushes).await.expect("applied");
    }
    let early = push(&at_old, true).await.expect_err("it needs version 2");
    assert!(early.to_string().contains("version 2"), "{early}");
    for client in [&at_old, &at_new] {
        let misspelt = client.propose_bytes(*b"\x81\xa4Push\x82\xa3job\xa1a\xa5urgnt\xc2").await;
        let refusal = misspelt.expect_err("misspelt").to_string();
        assert!(refusal.contains("`Push.urgnt`"), "{refusal}");
    }
    let node = first.node().await.expect("it runs");
    let state = node.read(ReadConsistency::Linearizable).await;
    assert_eq!(state.expect("read").view.jobs.len(), 31);
    tokio::try_join!(first.stop(), second.stop(), third.stop()).expect("stopped");
}

#[tokio::test]
async fn the_propose_of_a_host_states_the_version_of_each_command() {
    if !common::own_process::in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let old = || ServerBuilder::new(InMemory::<v1::Queue>::default);
    let plain = r#"{"Push":{"job":"plain","urgent":false}}"#;
    let urgent = r#"{"Push":{"job":"urgent","urgent":true}}"#;
    let wrong = r#"{"Push":{"job":"wrong","urgent":"yes"}}"#;
    let misspelt = r#"{"Push":{"job":"misspelt","urgnt":true}}"#;

    for (old, applied) in [(old(), &["plain"; 2][..]), (old().allow_unknown_fields(), &["plain", "misspelt", "plain"])]
    {
        let site = Site::new(1);
        let server = old.settings_file(site.config(1)).start().await.expect("started");
        let certs = site.path("certs").display().to_string();
        let endpoint = site.endpoint(1);
        let args =
            ["propose", "--keep-going", plain, urgent, misspelt, wrong, plain, "--certs", &certs, "-e", &endpoint];
        let args = args.map(str::to_owned);

        let new = move || ServerBuilder::new(InMemory::<v2::Queue>::default).all_commands("2").run_with(args);
        assert_eq!(tokio::task::spawn_blocking(new).await.expect("it ends"), ExitCode::FAILURE);
        let state = server.node().await.expect("it runs").state().await;
        assert_eq!(state.jobs.values().collect::<Vec<_>>(), applied);
        server.stop().await.expect("stopped");
    }
}

#[tokio::test]
async fn commands_from_a_file_arrive_once_and_in_order_through_a_killed_leader() {
    let _guard = common::waiting_guard();
    let Some((site, mut nodes)) = start(3, service) else {
        return;
    };
    let numbers: Vec<u64> = (1..=by_tier(3_000, 100_000)).collect();
    let lines = numbers.iter().map(|number| format!("{{\"Append\":{number}}}\n"));
    fs::write(site.path("input"), lines.collect::<String>()).expect("written");
    let caller = Caller::new(&site);
    let leader = caller.leader().await;
    let mut propose = program(&site, &["propose", "--serde", "--json", "--file", "input"]);
    propose.stdout(File::create(site.path("output")).expect("a file"));
    let mut propose = propose.spawn().expect("the program runs");
    let printed = || fs::read_to_string(site.path("output")).expect("a file");
    until("the first outcomes", || (!printed().is_empty()).then_some(()));
    nodes.remove(leader as usize - 1).kill();
    assert!(printed().lines().count() < numbers.len(), "the leader was killed too late");

    assert!(propose.wait().expect("it ends").success());
    let lines = json_lines(&printed());
    assert_eq!(lines.len(), numbers.len());
    for (line, number) in lines.iter().zip(&numbers) {
        assert_eq!((&line["line"], &line["response"]), (&json!(number), &json!(number)));
    }
    assert!(query(&site, "all") == json!(numbers), "the state has each number once, in order");
}
