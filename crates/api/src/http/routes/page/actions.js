// The changes that an operator can make. Each one opens a dialog that names its target, and waits for a confirmation.

const TOAST_MS = 5000;
const WARNING_TOAST_MS = 30000;
let toastTimer = null;

/**
 * Asks for a confirmation. `fields` has the initial value of each input to show, and `run` gets their final values.
 * The dialog stays open until the node has accepted the change, so that an error appears beside its cause.
 */
function confirmChange({ title, subject = "", text, fields = {}, verb, isDangerous = true, done, run }) {
  const form = byId("confirmation");
  for (const [id, content] of Object.entries({ title, subject, text, error: "" })) setText(byId(`dialog-${id}`), content);
  for (const label of form.querySelectorAll("[data-field]")) {
    label.hidden = label.control.disabled = !(label.dataset.field in fields);
    label.control.value = fields[label.dataset.field] ?? "";
  }
  setText(byId("confirm"), verb);
  byId("confirm").classList.toggle("danger", isDangerous);
  form.onsubmit = async (event) => {
    event.preventDefault();
    const restoreFocus = rememberFocus();
    byId("confirm").disabled = true;
    try {
      const response = await run(Object.fromEntries([...new FormData(form)].filter(([, value]) => value !== "")));
      byId("dialog").close();
      const warnings = (response?.warnings ?? []).map((warning) => `Warning: ${warning}.`);
      setText(byId("toast"), [done, ...warnings].join(" "));
      clearTimeout(toastTimer);
      toastTimer = setTimeout(() => setText(byId("toast"), ""), warnings.length ? WARNING_TOAST_MS : TOAST_MS);
      refresh();
    } catch (error) {
      setText(byId("dialog-error"), error.status ? error.message : "The node did not respond. The change may or may not have been made.");
    }
    byId("confirm").disabled = false;
    // Disabling the button took the focus from it.
    if (byId("dialog").open) restoreFocus();
  };
  // A refresh may remove the button that opened the dialog.
  byId("dialog").onclose = rememberFocus();
  byId("dialog").showModal();
}

byId("cancel").onclick = () => byId("dialog").close();

/** The buttons for one key of a limit. `rule` supplies the unit of a new limit. */
function keyActions({ policy, name, attributes, tier = {}, rule }) {
  const subject = pairsText(attributes) || "all callers";
  const isShared = !Object.keys(attributes).length;
  const raise = () => {
    setText(byId("unit"), rule ? `(${rule.text})` : "");
    confirmChange({
      title: `Change the limit ${limitName(policy, name)}?`,
      subject,
      text: "Enter a number, or “unlimited”. It applies on all nodes, and the usage so far is kept. A ban stays until you reset the key.",
      fields: { value: "", for: "7d", note: "" },
      verb: "Change limit",
      isDangerous: false,
      done: "The limit is changed.",
      run: ({ value, ...rest }) => call("/v1/overrides", "POST", {
        policy,
        limit: name,
        attributes: isShared ? undefined : attributes,
        value: value === "unlimited" ? value : Number(value.replaceAll(" ", "")),
        ...rest,
      }),
    });
  };
  const reset = () => confirmChange({
    title: `Reset the counter of ${limitName(policy, name)}?`,
    subject,
    text: "Its usage returns to zero, and any ban is lifted. This cannot be undone.",
    verb: "Reset",
    done: "The counter is reset.",
    run: () => call(`/v1/keys?${queryOf({ ...tier, ...attributes }, { policy, limit: name })}`, "DELETE"),
  });
  const block = !isShared && blockButton(attributes, policy);
  return element("div.actions", button("Raise", subject, raise), button("Reset", subject, reset), block);
}

function blockButton(attributes, policy) {
  return button("Block", pairsText(attributes), () => {
    const scopes = [new Option("All policies", ""), ...(policy ? [new Option(`Only the policy ${policy}`, policy)] : [])];
    byId("confirmation").elements.policy.replaceChildren(...scopes);
    confirmChange({
      title: "Block this key?",
      subject: pairsText(attributes),
      text: "All nodes will refuse every check with these attributes.",
      fields: { policy: "", for: "1h", note: "" },
      verb: "Block",
      done: "The key is blocked.",
      run: (fields) => call("/v1/overrides", "POST", { block: true, attributes, ...fields }),
    });
  });
}

function removeButton(override) {
  const subject = override.attributes ? pairsText(override.attributes) : `all keys of ${limitName(override.policy, override.limit)}`;
  const verb = override.block ? "Lift" : "Remove";
  return button(verb, subject, () => confirmChange({
    title: override.block ? "Lift this block?" : "Remove this override?",
    subject,
    text: "The policy's own limits will apply again on all nodes.",
    verb,
    isDangerous: false,
    done: override.block ? "The block is lifted." : "The override is removed.",
    run: () => call(`/v1/overrides/${override.id}`, "DELETE"),
  }));
}

function showSwitch(name, isOn, effect) {
  const verb = `Turn ${isOn ? "off" : "on"}`;
  setText(byId(`${name}-state`), isOn ? "on" : "off");
  byId(`${name}-state`).classList.toggle("refused", isOn);
  setText(byId(name), verb);
  byId(name).setAttribute("aria-label", `${verb} the ${name} switch`);
  byId(name).onclick = () => confirmChange({
    title: `${verb} the ${name} switch?`,
    text: isOn ? "All nodes will enforce their limits and blocks again." : `All nodes will ${effect}, even blocked ones.`,
    verb,
    isDangerous: !isOn,
    done: `The ${name} switch is ${isOn ? "off" : "on"}.`,
    run: () => call(`/v1/switches/${name}`, "PUT", { on: !isOn }),
  });
}
