use super::*;
use crate::nft::expression::{CT_ESTABLISHED, PROTOCOL_TCP};

fn jump(target: &str) -> Rule {
    Rule::new().with_verdict(&Verdict::Jump(target.into()))
}

fn chain(hook: Option<u32>, drops: bool, rules: &[Rule]) -> ObservedChain {
    let hook = hook.map(|hook| BaseChainHook { chain_type: "filter".into(), hook, priority: 0 });
    ObservedChain { hook, drops, rules: (100..).zip(rules.iter().cloned()).collect() }
}

fn forward(drops: bool, rules: &[Rule], others: &[(&str, &[Rule])]) -> ObservedTable {
    let others = others.iter().map(|(name, rules)| ((*name).to_owned(), chain(None, false, rules)));
    others.chain([("FORWARD".to_owned(), chain(Some(HOOK_FORWARD), drops, rules))]).collect()
}

fn passage() -> TrafficToAllow {
    TrafficToAllow { links: ["br0".to_owned()].into(), ..TrafficToAllow::default() }
}

/// Applies changes to a table as the kernel would.
fn changed(mut table: ObservedTable, changes: &[HostTableChange]) -> ObservedTable {
    let mut handle = 1000;
    for change in changes {
        handle += 1;
        match change {
            HostTableChange::AddChain(name) => drop(table.insert(name.clone(), ObservedChain::default())),
            HostTableChange::FlushChain(name) => table.get_mut(name).unwrap().rules.clear(),
            HostTableChange::AddRule { chain, rule } => {
                table.get_mut(chain).unwrap().rules.push((handle, rule.clone()))
            }
            HostTableChange::DeleteRule { chain, handle } => {
                table.get_mut(chain).unwrap().rules.retain(|(other, _)| other != handle);
            }
            HostTableChange::InsertRule { chain, before, rule } => {
                let rules = &mut table.get_mut(chain).unwrap().rules;
                let position = before.map_or(rules.len(), |before| rules.iter().position(|r| r.0 == before).unwrap());
                rules.insert(position, (handle, rule.clone()));
            }
            HostTableChange::DeleteChain(name) => drop(table.remove(name)),
        }
    }
    table
}

/// Checks the position of skep's jumps in the FORWARD chain, that a second pass changes nothing, and that removing them
/// restores the table.
fn check(table: &ObservedTable, expect: &[(usize, &str)]) {
    let after = changed(table.clone(), &diff_host_table(Some(&passage()), table));
    let rules = after["FORWARD"].rules.iter().enumerate();
    let ours: Vec<_> = rules.filter_map(|(at, (_, rule))| Some((at, skep_jump_target(rule)?))).collect();
    assert_eq!(ours, expect.iter().map(|(at, name)| (*at, (*name).to_owned())).collect::<Vec<_>>());
    assert_eq!(diff_host_table(Some(&passage()), &after), []);
    assert_eq!(changed(after.clone(), &diff_host_table(None, &after)), *table);
}

#[test]
fn a_filter_that_drops_nothing_is_left_alone() {
    let one = Rule::new().iif_is("eth0").with_verdict(&Verdict::Drop);
    check(&forward(false, &[], &[]), &[]);
    check(&forward(false, &[one], &[]), &[]);
    let mut nat = forward(true, &[], &[]);
    nat.get_mut("FORWARD").unwrap().hook.as_mut().unwrap().chain_type = "nat".into();
    check(&nat, &[]);
}

#[test]
fn our_packets_are_accepted_where_the_rest_is_refused() {
    let one = || Rule::new().iif_is("eth0").with_verdict(&Verdict::Drop);
    let responses = || Rule::new().ct_state_any(CT_ESTABLISHED).with_verdict(&Verdict::Accept);
    let refuse = || Rule::new().reject_port_unreachable();
    let refuse_tcp = || Rule::new().protocol_is(PROTOCOL_TCP).reject_tcp_reset();
    check(&forward(true, &[], &[]), &[(0, "SKEP-FORWARD")]);
    check(&forward(true, &[responses(), one()], &[]), &[(2, "SKEP-FORWARD")]);
    check(&forward(false, &[responses(), refuse_tcp(), refuse(), one()], &[]), &[(1, "SKEP-FORWARD")]);
    // Like ufw: everything left at the end is logged as blocked.
    let ufw = [("before", &[responses()][..]), ("log", &[Rule::new().with_counter()]), ("reject", &[])];
    check(&forward(true, &[jump("before"), jump("log"), jump("reject")], &ufw), &[(1, "SKEP-FORWARD")]);
    // Like firewalld: each zone has its own reject rule.
    let zone = Rule::new().with_verdict(&Verdict::Goto("public".into()));
    let firewalld = [("zones", &[one(), zone][..]), ("public", &[jump("allow"), refuse()]), ("allow", &[responses()])];
    check(&forward(false, &[responses(), jump("zones"), refuse()], &firewalld), &[(1, "SKEP-FORWARD")]);
}

#[test]
fn users_rules_are_called_unless_another_chain_calls_them() {
    let block = Rule::new().iif_is("eth0").with_verdict(&Verdict::Drop);
    let users = [(USER_RULES, std::slice::from_ref(&block))];
    check(&forward(false, &[], &users), &[(0, "SKEP-USER")]);
    check(&forward(true, std::slice::from_ref(&block), &users), &[(0, "SKEP-USER"), (2, "SKEP-FORWARD")]);
    check(&forward(true, &[jump(USER_RULES)], &users), &[(1, "SKEP-FORWARD")]);
    check(&forward(false, &[], &[(USER_RULES, &[])]), &[]);
}

#[test]
fn a_new_link_changes_the_chain_of_ours_alone() {
    let table = forward(true, &[], &[]);
    let before = changed(table.clone(), &diff_host_table(Some(&passage()), &table));
    let two = TrafficToAllow { links: ["br0".to_owned(), "br1".to_owned()].into(), ..TrafficToAllow::default() };
    let changes = diff_host_table(Some(&two), &before);
    assert_eq!((changes.len(), &changes[0]), (5, &HostTableChange::FlushChain("SKEP-FORWARD".into())));
    assert_eq!(diff_host_table(Some(&two), &changed(before, &changes)), []);
}

#[test]
fn what_ipvs_leads_comes_in() {
    let table = ObservedTable::from([("INPUT".to_owned(), chain(Some(HOOK_INPUT), true, &[]))]);
    assert_eq!(diff_host_table(Some(&passage()), &table), []);
    let after = changed(table.clone(), &diff_host_table(Some(&TrafficToAllow { marked: true, ..passage() }), &table));
    assert_eq!(after["SKEP-INPUT"].rules.len(), 1);
}
