// Forking an epoch. A fork is a new folder, so `cleancut ui` makes one, and a coordinator's page gives the commands.
import { appState, request, useApi, v1 } from "../api.js";
import { formatBytes, formatNumber, plural, shellQuote } from "../format.js";
import {
  ActionButton,
  Card,
  Commands,
  Facts,
  Heading,
  html,
  isOperator,
  Loaded,
  Note,
  routeTo,
  Savepoints,
  Time,
  UndoneNote,
} from "../parts.js";
import { useState } from "../vendor/hooks.js";

export const path = "epochs/:epoch/fork";
export const under = "epochs";

export function View({ epoch }) {
  const result = useApi(v1(["epochs", epoch]), { every: 0 });
  const { cluster, policy } = appState.status;
  const original = appState.me.ui?.folder;
  const database = appState.me.ui?.database;
  const [name, setName] = useState(`${cluster}-try`);
  const [repeatable, setRepeatable] = useState(false);
  const [fork, setFork] = useState();
  // A coordinator does not know where the folder is on the reader's machine.
  const [source, setSource] = useState(original ?? `./${cluster}`);
  const folder = source.replace(/[^/]*\/*$/, () => name);
  const startCommands = (where) => [
    `cleancut coordinator --config ${shellQuote(`${where}/c1.toml`)}`,
    `cleancut ui --dir ${shellQuote(where)}`,
  ];
  return html`
    <${Heading}
      title="Fork epoch ${result.data?.epoch ?? epoch}"
      up=${[`Epoch ${result.data?.epoch ?? epoch}`, routeTo(["epochs", epoch])]}
      badges=${result.data && html`<${Savepoints} names=${result.data.names} />`}
      about="A copy of the team that begins from this epoch, to try new code on real state."
    />
    <${UndoneNote} record=${result.data} />
    <${Loaded} from=${result}>
      ${(record) =>
        record.state !== "committed" || record.retired
          ? html`<${Note} tone="bad">Only a committed epoch that is kept can be forked.<//>`
          : html`
              <${Facts}
                tiles
                of=${[
                  ["Begins at", html`<${Time} ms=${record.started_at_ms} exact />`, `epoch ${record.epoch}`],
                  ["State to copy", formatBytes(record.state_bytes), "of all agents"],
                  ["In flight", formatNumber(record.in_flight), "are delivered in the fork"],
                  ["Changes to " + cluster, "None", "it is only read"],
                ]}
              />
              ${fork
                ? html`
                    <${Card} title="The fork is ready">
                      <div class="item">
                        <p>
                          ${plural(fork.objects_copied, "object")} (${formatBytes(fork.bytes_copied)}) are
                          in <code>${fork.folder}</code>. Start its coordinator, and then your program with that folder.
                        </p>
                        <${Commands} lines=${startCommands(fork.folder)} />
                      </div>
                    <//>
                  `
                : html`
                    <${Card} title="What would happen">
                      <div class="item">
                        <p>
                          The epoch is copied to <code>${folder}</code>, which gets a secret of its own. Its agents
                          write their outputs to local files, and not to sinks. A step that had ended before this epoch
                          keeps its result. A later one${repeatable && " that is not repeatable"} is not done: it
                          raises <code>DryRun</code>, also if ${cluster} has done it since, unless the fork shares its
                          effect ledger. Open questions are asked again.
                        </p>
                        ${!original && !database && html`
                          <label class="short">
                            <span>Folder of ${cluster}, with its secret</span>
                            <input value=${source} onInput=${(event) => setSource(event.target.value)} />
                          </label>
                        `}
                        <label class="short">
                          <span>Name of the fork</span>
                          <input value=${name} onInput=${(event) => setName(event.target.value)} />
                        </label>
                        <label class="check">
                          <input type="checkbox" checked=${repeatable} onChange=${() => setRepeatable(!repeatable)} />
                          <span>
                            Run repeatable steps for real, such as a model's calls. Tools are not confined to the fork.
                          </span>
                        </label>
                        ${original && isOperator()
                          ? html`
                              <div class="row">
                                <${ActionButton}
                                  label="Make the fork"
                                  kind="primary"
                                  offline
                                  action=${async () =>
                                    setFork(
                                      await request("/ui/fork", {
                                        body: { epoch: record.epoch, name, do_repeatable: repeatable },
                                      }),
                                    )}
                                />
                              </div>
                            `
                          : html`
                              <p class="dim">
                                Run this on a machine
                                that ${database ? "reaches the database and" : "has that folder and reaches"} the store:
                              </p>
                              <${Commands} lines=${[
                                `cleancut keys init ${shellQuote(folder)} --cluster ${shellQuote(name)} --coordinators c1=127.0.0.1:7600:7700 --durability ${policy.durability}`,
                                `cleancut epoch fork ${record.epoch} ${database ?? `--dir ${shellQuote(source)}`} --into ${shellQuote(folder)}${repeatable ? " --do-repeatable" : ""}`,
                                startCommands(folder)[0],
                              ]} />
                            `}
                      </div>
                    <//>
                  `}
            `}
    <//>
  `;
}
