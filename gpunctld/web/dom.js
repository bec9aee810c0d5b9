// Builds and updates elements. Strings always become text nodes.

/** @typedef {Node | string | number | false | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean | null>} Attributes */

/** @param {Child[]} children */
function nodes(children) {
  return children.filter((c) => c || c === 0).map((c) => (c instanceof Node ? c : new Text(String(c))));
}

/** @template {Element} E @param {E} element @param {Attributes} attributes @param {Child[]} children */
function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== null) element.setAttribute(name, String(value));
  }
  element.append(...nodes(children));
  return element;
}

/** @template {keyof HTMLElementTagNameMap} T @param {T} tag @param {Attributes} attributes @param {Child[]} children */
export function h(tag, attributes = {}, ...children) {
  return build(document.createElement(tag), attributes, children);
}

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export function svg(tag, attributes, ...children) {
  return build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof Element ? node.getAttribute("data-key") : null);

/**
 * Makes `parent` show `children` and changes only what differs, so that focus, selection and scroll position stay.
 * Siblings are matched by `data-key`, or else in order. Listeners are not copied: controls belong outside of `parent`.
 * @param {Element} parent @param {Child[]} children
 */
export function fill(parent, ...children) {
  const groups = new Map([[/** @type {string | null} */ (null), /** @type {ChildNode[]} */ ([])]]);
  for (const old of parent.childNodes) groups.get(keyOf(old))?.push(old) ?? groups.set(keyOf(old), [old]);
  const wanted = nodes(children).map((fresh) => update(groups.get(keyOf(fresh))?.shift(), fresh));
  const kept = new Set(wanted);
  for (const old of [...parent.childNodes]) if (!kept.has(old)) old.remove();
  let next = parent.firstChild;
  for (const node of wanted) {
    // A node that is moved loses its focus, so the others move around it.
    if (node === next || (node.parentNode === parent && node.contains(document.activeElement))) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Node | undefined} old @param {Node} fresh @returns {Node} the one of the two to show */
function update(old, fresh) {
  if (old?.nodeName !== fresh.nodeName) return fresh;
  if (old.isEqualNode(fresh)) return old;
  if (old instanceof Element && fresh instanceof Element) {
    for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
    fill(old, ...fresh.childNodes);
  } else old.nodeValue = fresh.nodeValue;
  return old;
}
