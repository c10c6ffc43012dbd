//! Runs the fence hooks and their checks with ClusterLabs' agents, and with ipmitool against a simulated BMC.

use super::Machines;
use super::hooks::hook;

const M1: &str = "/etc/leaseward/fence/m1.conf";

/// Starts a BMC whose machine is on. The file `power` has its state, which does not change while `stuck` exists.
async fn start_bmc(site: &Machines) {
    site.write(
        "lan.conf",
        "name \"bmc\"\nset_working_mc 0x20\nstartlan 1\naddr 127.0.0.1 623\npriv_limit admin\n\
         guid a123456789abcdefa123456789abcdef\nendlan\nchassis_control \"sh ./chassis\"\n\
         user 2 true \"admin\" \"se#cret\" admin 10",
    );
    site.write("board", "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02\nmc_enable 0x20");
    site.write("chassis", "case $1 in get) echo power:$(cat power) ;; set) [ -e stuck ] || echo $3 >power ;; esac");
    site.works("echo 1 >power; ipmi_sim -c lan.conf -f board -s . -n >log/bmc 2>&1 &");
    site.until("ss -lun | grep :623").await;
}

/// Writes a file of parameters, without a last newline.
fn configure(site: &Machines, file: &str, text: &str) {
    std::fs::write(site.dir.path().join("parameters"), text).expect("written");
    site.works(&format!("install -Dm 600 parameters {file}"));
}

/// Runs a hook against `m1`, and checks its exit code and the last line of its output.
#[track_caller]
fn expect(site: &Machines, line: &str, code: u8, text: &str) {
    let script = format!("set +e; LEASEWARD_MACHINE=m1 PATH=/etc/leaseward/hooks:/usr/bin:/bin {line} 2>&1; echo $?");
    let output = site.works(&script);
    let (printed, status) = output.rsplit_once('\n').expect("some output");
    assert!(status == code.to_string() && printed.lines().last().is_some_and(|last| last.contains(text)), "{output}");
    assert!(!output.contains("cret"), "a password is printed: {output}");
}

#[tokio::test]
async fn ipmi_fence_succeeds_only_when_the_power_is_off() {
    let Some(site) = Machines::client(&["ipmitool", "ipmi_sim"]) else { return };
    start_bmc(&site).await;
    let run = |program: &str, login: &str| {
        hook(&site, &format!("IPMI_CIPHER=3 IPMI_TRIES=2 IPMI_PASSWORD={login}"), &format!("{program} 127.0.0.1 fence"))
    };
    let right = "se#cret";
    assert_eq!(["wrong", right].map(|login| run("fence-ipmi.check", login)), ["1", "0"]);
    assert_eq!(site.works("cat power; touch stuck"), "1");

    let fence = |login| run("fence-ipmi", login);
    assert_eq!(["wrong", "se#cret IPMI_USER=wrong", right].map(fence), ["3", "3", "1"]);
    site.works("rm stuck");
    assert_eq!([right, right].map(fence), ["0", "0"]);
    assert_eq!(site.works("cat power"), "0");
}

#[tokio::test]
async fn fence_agent_switches_a_bmc_off_and_its_check_does_not() {
    let Some(site) = Machines::client(&["fence_ipmilan", "ipmitool", "ipmi_sim"]) else { return };
    start_bmc(&site).await;
    let (fence, check) = ("fence-agent fence_ipmilan fence", "fence-agent.check fence_ipmilan fence");
    let log_in = |password: &str| {
        let text = format!(
            "\u{feff}ip = 127.0.0.1  # rack 2\r\n\r\n# The BMC\r\nusername='admin'\r\naction=reboot\r\nmethod=onoff\r\n\
             lanplus=1\r\ncipher=3\r\npower-wait=0\r\nstonith_status_sleep=0\r\n  password = \"{password}\" "
        );
        configure(&site, M1, &text);
    };

    log_in("other secret");
    expect(&site, check, 1, &format!("login in {M1}"));
    expect(&site, fence, 1, "cannot switch m1 off (Failed: Unable to obtain correct plug status");

    log_in("se#cret");
    expect(&site, check, 0, "m1 is on");
    assert_eq!(site.works("cat power; touch stuck"), "1");
    expect(&site, fence, 1, "Timed out waiting to power OFF");
    site.works("rm stuck");
    for line in [fence, fence, check] {
        expect(&site, line, 0, "m1 is off");
    }
    assert_eq!(site.works("cat power"), "0");
}

#[test]
fn fence_agent_switches_off_only_at_the_fence_step_and_with_every_device() {
    let Some(site) = Machines::client(&["fence_dummy"]) else { return };
    site.works("printf on | tee /run/a /run/b; ln -s /etc/leaseward/hooks/fence-agent.check other-name");
    configure(&site, M1, "status_file=/run/a");
    for line in [
        "LEASEWARD_STEP=fence fence-agent.check fence_dummy fence",
        "LEASEWARD_STEP=fence_check fence-agent.check fence_dummy fence_check",
        "LEASEWARD_STEP=fence_check fence-agent fence_dummy fence",
        "./other-name fence_dummy",
    ] {
        expect(&site, line, 0, "m1 is on");
    }
    expect(&site, "fence-agent fence_dummy post_stop", 2, "only as hooks.fence");
    expect(&site, "LEASEWARD_STEP=post_stop fence-agent fence_dummy fence", 2, "only as hooks.fence");
    assert_eq!(site.works("cat /run/a"), "on");

    let both = "LEASEWARD_STEP=fence fence-agent fence_dummy /etc/leaseward/fence /run/second fence";
    expect(&site, both, 2, "/run/second/m1.conf is missing");
    configure(&site, "/run/second/m1.conf", "status_file=/run/b");
    expect(&site, both, 0, "m1 is off");
    assert_eq!(site.works("cat /run/a /run/b"), "offoff");
}

#[test]
fn fence_agent_refuses_a_setup_that_could_fake_success() {
    let Some(site) = Machines::client(&["fence_dummy", "fence_virsh", "fence_scsi"]) else { return };
    let fence = |agent: &str, text: &str| expect(&site, &format!("fence-agent {agent} fence"), 2, text);
    site.works("printf on >/run/a");
    fence("fence_dummy", "m1.conf is missing");
    for (agent, parameters, text) in [
        ("fence_dummy", "# Nothing yet", "does not say which machine"),
        ("fence_dummy", "power_wait=0", "does not say which machine"),
        ("fence_dummy", "status_file= # later", "line 1: `status_file` is empty"),
        ("fence_dummy", "status_file=/run/a\nversion=0", "line 2: `version` could report success"),
        ("fence_dummy", "status_file=/run/a\rverbose=1", "line 2: `verbose` could log passwords"),
        ("fence_dummy", "status_file=/run/a\npasword=secret", "has no parameter `pasword`"),
        ("fence_dummy", "status_file=/run/a\nsecret", "line 2: write name=value"),
        ("fence_dummy", "status_file='/run/a", "line 1: write name=value"),
        ("fence_virsh", "plug=m1\nmissing-as-off=false", "`missing_as_off` could report success"),
        ("fence_virsh", "plug=m1\nport=m2", "`plug` is set twice"),
        ("fence_ipmilan", "method=Cycle", "could switch m1 on again"),
    ] {
        configure(&site, M1, parameters);
        fence(agent, text);
    }

    configure(&site, M1, "status_file=/run/a");
    fence("fence_scsi", "needs unfencing");
    fence("fence_heuristics_ping", "cannot confirm");
    fence("fence_typo", "is not installed");
    fence("/bin/true", "is no fence agent");
    fence("fence_dummy password=secret", "put its parameters in");
    expect(&site, "LEASEWARD_MACHINE= fence-agent fence_dummy fence", 2, "names no machine");

    configure(&site, "/etc/leaseward/fence/m2.conf", "# m2\nstatus_file = '/run/a'");
    fence("fence_dummy", "has the same parameters as /etc/leaseward/fence/m2.conf");
    configure(&site, "/etc/leaseward/fence/m2.conf", "a broken file of another machine");
    site.works(&format!("chown nobody {M1}"));
    fence("fence_dummy", "chown root");
    site.works(&format!("chown root {M1}; chmod 620 {M1}"));
    fence("fence_dummy", "chmod 600");

    // A password that has leaked is reported, but is no reason to prevent a failover.
    assert_eq!(site.works(&format!("chmod 644 {M1}; cat /run/a")), "on");
    expect(&site, "fence-agent.check fence_dummy", 2, "chmod 600");
    expect(&site, "fence-agent fence_dummy fence", 0, "m1 is off");
}
