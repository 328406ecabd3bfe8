// Appended to the blocks of the client's page. It runs while the four nodes of the tutorial do.

#[tokio::test]
async fn the_client_reaches_the_nodes_of_the_tutorial() -> Result<(), Box<dyn std::error::Error>> {
    call_the_map().await
}
