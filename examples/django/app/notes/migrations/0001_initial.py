from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="Note",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, verbose_name="ID")),
                ("text", models.CharField(max_length=200)),
                ("file", models.FileField()),
                ("checksum", models.CharField(max_length=64, blank=True)),
            ],
        ),
    )
