// Appended to the blocks of the client's page. It runs while the five nodes of the guide do.

#[tokio::test]
async fn the_client_reaches_the_nodes_of_the_guide() -> Result<(), Box<dyn std::error::Error>> {
    call_the_map().await
}
