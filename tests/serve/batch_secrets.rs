//! A batch during a change of the secret that binds its session.

use std::sync::{Mutex, mpsc};

use conveyor_raft::client::{ClientOptions, TypedClient};
use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, Secret, SerdeStateMachine};

use crate::common::processes::TIMEOUT;
use crate::common::waiting_guard;
use crate::test_server::Outcome;

const SETTINGS: &str = "node = { id = 1, data_dir = 'data' }
wal.segment_bytes = 8388608
edge = { listen = 'unix:edge.sock', plaintext = 'unix' }
peers = { single = true, cluster = 'shop', secret_file = 'secret' }";

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct List(Vec<u32>);

impl SerdeStateMachine for List {
    type Command = u32;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, item: u32) {
        self.0.push(item);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_that_is_undone_within_a_batch_leaves_no_gap() -> Outcome {
    let _guard = waiting_guard();
    let dir = tempfile::tempdir()?;
    let generate = |name| -> Result<_, Box<dyn std::error::Error>> {
        Secret::generate()?.save(dir.path().join(name))?;
        Ok(std::fs::read_to_string(dir.path().join(name))?.trim().to_owned())
    };
    let [old, new] = [generate("secret")?, generate("new")?];
    let put = |first, second| std::fs::write(dir.path().join("secret"), format!("{first},{second}\n"));
    put(&old, &new)?;
    std::fs::write(dir.path().join("node.toml"), SETTINGS)?;

    // The stamp holds the fifth command once, until the test lets it go.
    let (arrive, arrival) = tokio::sync::oneshot::channel();
    let (release, released) = mpsc::channel::<()>();
    let hold = Mutex::new(Some((arrive, released)));
    let builder = ServerBuilder::new(InMemory::<List>::default).stamp(move |_, item| {
        if let Some((arrive, released)) = hold.lock().expect("no panic").take_if(|_| *item == 5) {
            arrive.send(()).expect("the test waits");
            let _ = tokio::task::block_in_place(|| released.recv());
        }
        Ok(())
    });
    let server = builder.settings_file(dir.path().join("node.toml")).start().await?;
    let options = ClientOptions::new([format!("unix:{}/edge.sock", dir.path().display())], None);
    let client = TypedClient::<InMemory<List>>::new(ClientOptions { deadline: TIMEOUT, ..options })?;
    client.propose_once(&0).await?;

    put(&new, &old)?;
    server.reload().await?;
    put(&old, &new)?;
    let items = Vec::from_iter(1..=10);
    let (outcomes, undone) = tokio::join!(client.propose_batch(&items), async {
        arrival.await.expect("the batch arrives");
        let undone = server.reload().await;
        drop(release);
        undone
    });
    undone?;

    assert_eq!(outcomes?.len(), 10);
    assert_eq!(server.node().await?.state().await.0, Vec::from_iter(0..=10));
    server.stop().await?;
    Ok(())
}
