// A table that is wider than the page is shown as a list of rows, in which each cell has the name of its column.
function fitTables() {
  for (const table of document.querySelectorAll(".table-wrapper table")) {
    const names = [...table.querySelectorAll("thead th")].map((header) => header.textContent);
    for (const cell of table.querySelectorAll("tbody td")) {
      cell.dataset.column = names[cell.cellIndex] ?? "";
    }
    table.classList.remove("stacked");
    table.classList.toggle("stacked", table.parentElement.scrollWidth > table.parentElement.clientWidth);
  }
}

document.addEventListener("DOMContentLoaded", fitTables);
window.addEventListener("resize", fitTables);
