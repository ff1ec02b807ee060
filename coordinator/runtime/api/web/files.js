// The changed files of a workspace, line by line.
import { plural } from "./format.js";
import { ApiText, Badge, html } from "./parts.js";

const TONES = { "+": "good", "-": "bad", "@": "plain", "\\": "plain" };
const EXPANDED_FILES = 10;

export const fileDifferences = ({ files, more }) => html`
  <div class="files">
    ${files.map(
      (file, index) => html`
        <details class="item" key=${file.path} open=${index < EXPANDED_FILES}>
          <summary>
            <span class="mono">${file.path}</span>${" "}
            <${Badge} word=${file.change} />${" "}
            ${file.kind !== "file" && html`<${Badge} word=${file.kind} />`}
          </summary>
          ${file.lines.length > 0 && html`
            <pre>${file.lines.map((line) => html`<div class=${TONES[line[0]]}>${line}</div>`)}</pre>
          `}
          ${file.note && html`<p class="dim"><${ApiText} text=${file.note} /></p>`}
        </details>
      `,
    )}
    ${more > 0 && html`
      <p class="item dim"><span>And ${plural(more, "more file")}: <code>cleancut files diff</code> shows all.</span></p>
    `}
  </div>
`;
