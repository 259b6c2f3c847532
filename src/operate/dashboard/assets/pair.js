const $ = (id) => document.getElementById(id);
const token = () => (location.pathname === "/pair" ? location.hash.slice(1) : "");

function draw() {
  $("unpaired").hidden = Boolean(token());
  $("invited").hidden = !token();
  $("error").textContent = "";
}

$("pair").addEventListener("click", async () => {
  $("pair").disabled = true;
  try {
    const response = await fetch("/pair", { method: "POST", headers: { "X-Sampan-Token": token() } });
    if (response.ok) return location.replace("/");
    $("error").textContent = await response.text();
  } catch {
    $("error").textContent = "No connection to the cluster. Try again.";
  }
  $("pair").disabled = false;
});
addEventListener("hashchange", draw);
draw();
