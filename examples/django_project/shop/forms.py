from typing import Any

from django import forms

from batchq import InvalidSchedule
from batchq.django import app


class DigestForm(forms.Form):
    # A real site would use the id of the user who is logged in.
    email = forms.EmailField(max_length=150)
    cron = forms.CharField(label="Schedule", initial="0 8 * * MON", help_text="Minute, hour, day, month and weekday")
    timezone = forms.CharField(label="Time zone", initial="Europe/Berlin")

    def clean(self) -> dict[str, Any]:
        data = self.cleaned_data
        if "cron" in data and "timezone" in data:
            try:
                data["next_runs"] = app.preview_schedule(cron=data["cron"], timezone=data["timezone"], count=3)
            except InvalidSchedule as error:
                self.add_error(error.field, str(error))
        return data
