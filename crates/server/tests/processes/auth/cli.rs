//! `atoll auth`, `user`, `role` and `context`.

use super::*;

const ROOT: &str = "--user=root --password-file=pw --timeout=60";
const APP: &str = "--user=app --password-file=pw --timeout=60";

async fn start() -> Cluster {
    let cluster = Cluster::start(1, &[]).await;
    for (name, text) in [("pw", PASSWORD), ("new", "battery"), ("empty", "")] {
        std::fs::write(cluster.folder().join(name), format!("{text}\n")).expect("a file");
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_are_observed_then_enforced_then_recovered() {
    let mut cluster = start().await;
    // The recovery of root's password needs the peer port.
    cluster.stop_node(1).await;
    cluster.set_variables(1, vec![("ATOLL_INSECURE_LISTEN".into(), "true".into())]);
    cluster.start_node(1);
    cluster.ready().await;
    let denied = "user app has no write permission for \"x\" in keyspace default";
    for (line, code, text) in [
        ("auth enable", 2, "--new-password-file"),
        ("auth enable --new-password-file=empty", 2, "0 bytes"),
        ("role grant app read --prefix=", 2, "--all"),
        ("role grant app read --from= --to=m", 2, "--from is empty"),
        ("role grant app read --all -k typo", 0, "keyspace typo does not exist"),
        ("role grant app write --all -k system", 2, "reserved"),
        ("role grant app readwrite --prefix app/", 0, "granted"),
        ("user add app --role nope --no-password", 1, "role name not found: nope"),
        ("user add app --role app --new-password-file=pw", 0, "added on 1 of 1 nodes"),
        ("auth enable --observe --new-password-file=pw", 0, "observed"),
        ("auth status", 0, "observe"),
        ("put x 1", 0, ""),
        ("put x 2 APP", 0, ""),
        ("user list", 3, "log in"),
        ("put auth/mode x -k system APP", 3, "role root"),
        ("auth enable ROOT", 0, "users are enabled on 1 of 1 nodes"),
        ("get x", 3, "call refused: log in (--user) or give a certificate (--tls-dir)"),
        ("put x 3 APP", 3, denied),
        ("put app/x 3 --ttl=60 APP", 0, ""),
        ("pub news hello APP", 3, "no write permission for subject"),
        ("role grant app write --subjects news ROOT", 0, ""),
        ("pub news hello APP", 0, ""),
        ("stream create app/s APP", 0, ""),
        ("stream create s APP", 3, "no write permission"),
        ("stream update app/s --max-messages=5 APP", 0, "updated"),
        ("stream redrive app/s APP", 0, "0 dead letters"),
        ("role grant app write feed ROOT", 0, ""),
        ("stream create feed APP", 0, ""),
        ("stream update feed --max-messages=5 APP", 3, "permission"),
        ("stream redrive feed APP", 3, "permission"),
        ("role revoke app feed ROOT", 0, ""),
        ("keyspace create carts --protocol=leaderless ROOT", 0, ""),
        ("role grant app write mine -k carts ROOT", 0, ""),
        ("put mine 1 -k carts APP", 0, ""),
        ("put app/x 1 -k carts APP", 3, "no write permission"),
        ("get mine -k carts APP", 3, "no read permission"),
        ("cluster status APP", 0, "leader"),
        ("get x --user=app --password-file=new", 3, "invalid user ID or password"),
        ("get x --user=app:secret", 2, "not contain a colon"),
        ("role list ROOT", 0, "--prefix app/"),
        ("user list -o json ROOT", 0, r#""roles":["app"]"#),
        ("role revoke app --prefix app/ ROOT", 0, "revoked"),
        ("get app/x APP", 3, "no read permission"),
        ("user delete root ROOT", 3, "invalid auth management"),
        ("user password root --as-node --new-password-file=new", 0, "password of root set"),
        ("get x ROOT", 3, "invalid user ID or password"),
        ("auth disable --user=root --password-file=new", 0, "disabled"),
        ("get x", 0, "2"),
    ] {
        expect(&cluster, &line.replace("ROOT", ROOT).replace("APP", APP), code, text).await;
    }
    let log = cluster.node(1).said();
    for words in [
        ["observed user=\"app\"", "no write permission"],
        ["refused user=\"app\" address=\"127.0.0.1:", "in keyspace default"],
        ["change of users user=\"root\"", "auth/mode (on)"],
        ["change of users user=\"(node)\"", "auth/user/root"],
    ] {
        let mut lines = log.lines().filter(|line| line.contains("atoll_audit"));
        assert!(lines.any(|line| words.iter().all(|word| line.contains(word))), "{words:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn context_supplies_endpoints_and_login() {
    let cluster = start().await;
    enable(&cluster).await;
    for (line, code, text) in [
        ("context use prod", 2, "does not exist"),
        ("context add prod NODE --tls-dir=missing", 2, "No such file"),
        ("context add prod NODE --user=app --password-file=pw", 0, "added"),
        ("put app/1 stored --context=prod", 0, ""),
        ("context use prod", 0, "using context prod"),
        ("get app/1", 0, "stored"),
        ("get app/1 NODE", 3, "log in"),
        ("get app/1 --user=root", 2, "--password-file"),
        ("get app/1 --context=prod PEER", 2, "not in the context"),
        ("lock app/lock -- printenv ATOLL_USER", 0, "app\n"),
        ("context list -o json", 0, r#""current":true"#),
        ("context delete prod", 0, "deleted"),
        ("get app/1 --context=prod", 2, "does not exist"),
    ] {
        let line = line.replace("NODE", &format!("--endpoints={}", cluster.endpoints()));
        let line = line.replace("PEER", &format!("--endpoints={}", cluster.peer_address(1)));
        expect_local(&cluster, &line, code, text);
    }
    std::fs::write(cluster.folder().join("contexts.toml"), "current = [").unwrap();
    expect_local(&cluster, "context list", 6, "contexts.toml");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_who_may_only_write_publishes_to_a_typed_or_encoded_name() {
    let cluster = start().await;
    enable(&cluster).await;
    for (line, code, text) in [
        ("role grant app write --prefix=jobs ROOT", 0, ""),
        ("stream create jobs --work ROOT", 0, ""),
        ("stream publish jobs --base64 AA== APP", 0, "offset 1"),
        ("stream publish am9icw== --base64 AA== APP", 0, "offset 2"),
        ("stream publish mail --base64 AA== APP", 3, "permission"),
        // The typed name is permitted but missing, and then both names exist.
        ("role grant app write --prefix=am9 ROOT", 0, ""),
        ("stream publish am9icw== --base64 AA== APP", 0, "offset 3"),
        ("stream create am9icw== --work ROOT", 0, ""),
        ("stream publish am9icw== --base64 AA== APP", 0, "offset 1"),
        ("stream cancel jobs 1 APP", 3, "permission"),
    ] {
        expect(&cluster, &line.replace("ROOT", ROOT).replace("APP", APP), code, text).await;
    }
}
