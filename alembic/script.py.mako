"""${message}."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op
${imports if imports else ""}
revision = ${repr(up_revision)}
down_revision = ${repr(down_revision)}
branch_labels = ${repr(branch_labels)}
depends_on = ${repr(depends_on)}


def upgrade() -> None:
    """Describe the change, and set the table comment to the new revision."""
    ${upgrades if upgrades else "pass"}


def downgrade() -> None:
    """Revert the change, including the table comment."""
    ${downgrades if downgrades else "pass"}
