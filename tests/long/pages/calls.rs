// Appended to the program that the manual's pages make, whose functions these tests call.

#[cfg(test)]
mod calls {
    use std::cell::RefCell;
    use std::time::Duration;

    use conveyor_raft::testing::TestCluster;

    use super::*;

    type Outcome = Result<(), Box<dyn Error>>;

    async fn until(what: &str, done: impl AsyncFnMut() -> bool) {
        wait::eventually(Duration::from_secs(60), what, done).await;
    }

    #[tokio::test]
    async fn commands_take_effect_and_the_mirror_follows() -> Outcome {
        let cluster = TestCluster::start(3, |_| Shop::default()).await;
        let leader = cluster.leader().await;
        let follower = cluster.node(leader.id() % 3 + 1);

        // More than one part of a watch's state, so that `scan` has to continue.
        let row = |nth| (format!("stock/{nth}"), "x".repeat(1000));
        follower.propose_batch((0..300).map(row).collect()).await?;
        let copies = RefCell::new(Vec::new());
        let changes = async {
            until("the state", async || !copies.borrow().is_empty()).await;
            restock(&leader, &["stock/nails", "tools/saw", "stock/screws"]).await;
            until("the changes", async || copies.borrow().len() == 3).await;
            write_then_read(&leader, &follower).await
        };
        tokio::select! {
            biased;
            ended = mirror(&follower, |copy| copies.borrow_mut().push(copy.len())) => ended?,
            done = changes => done?,
        }
        assert_eq!(*copies.borrow(), [300, 301, 302]);

        let (terms, mut led) = tokio::sync::mpsc::unbounded_channel();
        tokio::select! {
            () = while_leading(&leader, async |term| terms.send(term).expect("sent")) => panic!("it ended"),
            term = led.recv() => assert_eq!(term, Some(leader.current_term())),
        }
        Ok(())
    }

    #[tokio::test]
    async fn three_nodes_start_without_the_server() -> Outcome {
        let secret = Secret::generate()?;
        let nodes = [start_node(1, &secret).await?, start_node(2, &secret).await?, start_node(3, &secret).await?];
        until("a leader", async || nodes[2].read(ReadConsistency::Linearizable).await.is_ok()).await;
        tokio::join!(nodes[0].shutdown(), nodes[1].shutdown(), nodes[2].shutdown());
        Ok(())
    }

    /// Gives a node the settings for another cluster.
    fn settings(name: &str, node: u64) -> std::io::Result<String> {
        let text = std::fs::read_to_string(format!("{node}.toml"))?;
        let file = format!("{name}-{node}.toml");
        std::fs::write(&file, text.replace("shop", name)).map(|()| file)
    }

    /// Starts a cluster from the first directory that was made for it, and has a second node join.
    async fn grown(name: &str) -> Result<std::collections::BTreeMap<String, String>, Box<dyn Error>> {
        serve_until(&settings(name, 1)?, async {}).await?;
        let start = |file| ServerBuilder::new(Shop::default).settings_file(file).start();
        let servers = [start(settings(name, 1)?).await?, start(settings(name, 2)?).await?];
        let (first, second) = (servers[0].node().await?, servers[1].node().await?);
        first.set_voters([1, 2], Duration::from_secs(60)).await?;
        until("it reads", async || second.read(ReadConsistency::Linearizable).await.is_ok()).await;
        let state = second.state().await.0.clone();
        tokio::try_join!(servers[0].stop(), servers[1].stop())?;
        Ok(state)
    }

    /// Uses the directories that the page's commands have made.
    #[tokio::test]
    async fn new_clusters_start_from_a_backup_a_survivor_and_a_seed() -> Outcome {
        for name in ["copy", "rescued"] {
            assert_eq!(grown(name).await?["node-1"], "hello");
        }
        seed(Map([("a".into(), "b".into())].into()), "seeded")?;
        assert_eq!(grown("seeded").await?["a"], "b");
        Ok(())
    }
}
