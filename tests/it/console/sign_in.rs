//! `leaseward console` on a secure cluster.

use leaseward_tests::eventually;
use leaseward_tests::site::Site;
use serde_json::json;

use crate::browser::Browser;

async fn visit(browser: &mut Browser, url: &str, text: &str) {
    browser.call("Page.navigate", &json!({ "url": url }));
    eventually(text, async || browser.text().contains(text)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_signs_in_once_with_the_rights_of_its_creator() {
    let Some(mut browser) = Browser::start("about:blank") else { return };
    browser.call("Security.setIgnoreCertificateErrors", &json!({ "ignore": true }));
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    let save_token = |browser: &mut Browser| {
        let token = browser.evaluate("sessionStorage.getItem('leaseward-token')");
        std::fs::write(site.path("tab"), token.as_str().unwrap()).unwrap();
    };
    let (n1, n2) = (site.api("n1"), site.api("n2"));
    let tab = format!("leaseward --addr {n1} --token-file tab");

    site.works("echo 'echo $1 >opened' >browser");
    let link = site.works("BROWSER='sh browser' leaseward console");
    site.until(&format!("grep -xF '{link}' opened")).await;
    visit(&mut browser, &link.replace(&n1, &n2), "admin (admin)").await;
    assert_eq!(browser.evaluate("location.hash"), "#/overview");
    visit(&mut browser, &link.replace(&n2, &n1), "already used").await;

    site.works("leaseward token create ann --role viewer --to ann");
    let link = site.works(&format!("leaseward --addr {n1} --token-file ann console -o field=.url"));
    visit(&mut browser, &link, "ann (viewer)").await;
    save_token(&mut browser);
    site.works(&format!("{tab} machine ls"));
    site.fails(&format!("{tab} machine cordon n1 -m test"), "LW0403");
    site.fails(&format!("{tab} console"), "LW0403");
    site.works("leaseward token revoke ann");
    eventually("the sign-in form", async || browser.text().contains("Sign in")).await;

    let link = site.works("HOME=$PWD/empty leaseward --addr unix:n1/agent.sock console");
    visit(&mut browser, &link, "local-console (operator)").await;
    save_token(&mut browser);
    site.works(&format!("{tab} machine cordon n1 -m test"));
    browser.evaluate("document.querySelector('[data-key=sign-out]').click()");
    site.until(&format!("{tab} machine ls 2>&1 | grep LW0401")).await;
    site.until("grep console_sign_out n1/audit.log").await;
    browser.assert_no_errors(&["status of 401", "net::ERR_"]);
}
